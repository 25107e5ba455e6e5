"""Starts a small cluster in front of a real S3 server, and shows what EFC does for a training job.

`./run demo` runs this script. The arguments are the paths of `efc` and `weed` (SeaweedFS), and perhaps `--keep`.
Each "node" is a pair of mounts on this machine. Every figure is measured in the run that prints it.
"""

import asyncio
import concurrent.futures
import json
import os
import random
import re
import signal
import socket
import subprocess
import sys
import tempfile
import threading
import time

FILES = 1000
FILE_BYTES = 100_000
CHECKPOINT_BYTES = 32 << 20
READERS = 4
STORE_DELAY_MS = 20
KEYS = {"AWS_ACCESS_KEY_ID": "demo", "AWS_SECRET_ACCESS_KEY": "demo-secret", "AWS_REGION": "us-east-1"}
# The timeout for each step, so that a hung mount cannot hang the demo.
TIMEOUT_S = 120


def say(text):
    print(f"== {text}", flush=True)


def free_ports(count):
    """Returns `count` loopback ports that are currently free."""
    held = [socket.create_server(("127.0.0.1", 0)) for _ in range(count)]
    ports = [s.getsockname()[1] for s in held]
    for s in held:
        s.close()
    return ports


class Store:
    """A SeaweedFS process that serves the S3 API."""

    def __init__(self, weed, directory):
        self.weed = weed
        names = ["s3.port", "s3.port.grpc", "master.port", "master.port.grpc", "volume.port", "volume.port.grpc", "filer.port", "filer.port.grpc"]
        ports = dict(zip(names, free_ports(len(names))))
        self.port = ports["s3.port"]
        self.master = f"127.0.0.1:{ports['master.port']}.{ports['master.port.grpc']}"
        key = {"accessKey": KEYS["AWS_ACCESS_KEY_ID"], "secretKey": KEYS["AWS_SECRET_ACCESS_KEY"]}
        identities = {"identities": [{"name": "demo", "actions": ["Admin", "Read", "Write", "List"], "credentials": [key]}]}
        config = os.path.join(directory, "s3.json")
        with open(config, "w") as file:
            json.dump(identities, file)
        data = os.path.join(directory, "store")
        os.mkdir(data)
        self.log = os.path.join(directory, "store.log")
        command = [weed, "-logtostderr=true", "server", "-ip=127.0.0.1", "-ip.bind=127.0.0.1", f"-dir={data}", f"-s3.config={config}"]
        command += ["-filer", "-s3", "-s3.port.iceberg=0", "-s3.port.lance=0", "-master.telemetry=false"]
        command += ["-master.volumeSizeLimitMB=1024", "-volume.max=100", *(f"-{name}={port}" for name, port in ports.items())]
        with open(self.log, "w") as log:
            self.process = subprocess.Popen(command, stdout=log, stderr=log, stdin=subprocess.DEVNULL)

    def create_bucket(self, name):
        """Creates a bucket, retrying until all parts of the server are ready."""
        deadline = time.monotonic() + TIMEOUT_S
        while True:
            ask = {"input": f"s3.bucket.create -name {name}\n", "capture_output": True, "text": True, "timeout": TIMEOUT_S}
            said = subprocess.run([self.weed, "shell", f"-master={self.master}"], **ask)
            if "created bucket" in said.stdout + said.stderr:
                return
            if self.process.poll() is not None or time.monotonic() > deadline:
                with open(self.log) as log:
                    sys.exit(f"the S3 server did not start:\n{log.read()[-2000:]}\n{said.stdout}{said.stderr}")
            time.sleep(0.2)

    def stop(self):
        # A graceful shutdown would take ten seconds, and the data is no longer needed.
        self.process.kill()
        self.process.wait()


class Distance:
    """A relay that delays each request to the store, and counts the downloads of the dataset's files."""

    def __init__(self, store):
        self.store = store
        self.downloads = 0
        listener = socket.create_server(("127.0.0.1", 0), backlog=1024)
        self.endpoint = f"http://127.0.0.1:{listener.getsockname()[1]}"
        threading.Thread(target=asyncio.run, args=[self.serve(listener)], daemon=True).start()

    async def serve(self, listener):
        server = await asyncio.start_server(self.relay, sock=listener, backlog=1024)
        await server.serve_forever()

    async def relay(self, from_client, to_client):
        from_store, to_store = await asyncio.open_connection("127.0.0.1", self.store.port)
        await asyncio.gather(self.copy(from_client, to_store), self.copy(from_store, to_client))

    async def copy(self, source, sink):
        try:
            while piece := await source.read(1 << 20):
                if re.match(rb"(GET|HEAD|PUT|POST|DELETE) /demo", piece):
                    self.downloads += piece.startswith(b"GET /demo/images/")
                    await asyncio.sleep(STORE_DELAY_MS / 1000)
                sink.write(piece)
                await sink.drain()
        except OSError:
            pass
        sink.close()


class Cluster:
    """Three masters, three workers and their mounts."""

    def __init__(self, program, directory):
        self.program = program
        self.directory = directory
        self.processes = []
        self.mounted = []
        self.ports = free_ports(6)
        self.masters = [f"127.0.0.1:{port}" for port in self.ports[:3]]
        self.dashboard = f"http://localhost:{self.ports[3]}"
        self.env = {name: value for name, value in os.environ.items() if not name.startswith("EFC_")} | KEYS

    def run(self, *args):
        done = subprocess.run([self.program, *args], env=self.env, capture_output=True, text=True, timeout=TIMEOUT_S)
        if done.returncode:
            sys.exit(f"efc {' '.join(args)}: {done.stderr or done.stdout}")
        return done.stdout

    def spawn(self, name, *args):
        with open(f"{self.directory}/{name}.log", "w") as log:
            # In a session of its own, it outlives a Ctrl-C until the mounts are gone.
            process = subprocess.Popen([self.program, *args], env=self.env, stdout=subprocess.PIPE, stderr=log, start_new_session=True)
        self.processes.append((process, log.name))

    def wait_until_ready(self, processes):
        for process, log in processes:
            if not process.stdout.readline():
                with open(log) as lines:
                    sys.exit(f"a process of the cluster did not start:\n{lines.read()[-2000:]}")

    def start(self):
        peers = ",".join(f"{node}={address}" for node, address in enumerate(self.masters, 1))
        for node, address in enumerate(self.masters, 1):
            addresses = [f"--listen={address}", f"--http=127.0.0.1:{self.ports[2 + node]}", f"--peers={peers}"]
            self.spawn(f"master{node}", "master", f"--node-id={node}", f"--data-dir={self.directory}/master{node}", *addresses)
        self.wait_until_ready(self.processes)
        self.env["EFC_MASTER"] = ",".join(self.masters)
        for node in (1, 2, 3):
            self.spawn(f"worker{node}", "worker", f"--id=worker{node}", "--listen=127.0.0.1:0", "--cache-memory=256MiB")
        self.wait_until_ready(self.processes[3:])

    def mount(self, node, endpoint, access, *options):
        """Mounts the bucket for a node, and returns the path. `access` is `ro` or `rw`."""
        name = f"{node}-{access}"
        at = os.path.join(self.directory, name)
        os.mkdir(at)
        self.mounted.append(at)
        own = [f"endpoint={endpoint}", f"staging={self.directory}/{name}.staging", f"label=pod={node}", access]
        self.run("mount", "s3://demo", at, f"--log-file={self.directory}/{name}.log", "-o", ",".join([*own, *options]))
        return at

    def umount(self, at):
        self.run("umount", at)
        self.mounted.remove(at)

    def stop(self):
        for at in self.mounted:
            subprocess.run([self.program, "umount", "--force", at], capture_output=True, timeout=TIMEOUT_S)
        for process, _ in self.processes:
            process.kill()
            process.wait()


def content(number):
    return random.Random(number).randbytes(FILE_BYTES)


def fill_bucket(cluster, store):
    """Writes the dataset, and leaves none of it in the cache."""
    endpoint = f"http://127.0.0.1:{store.port}"
    at = cluster.mount("upload", endpoint, "rw", "writeback")
    os.mkdir(f"{at}/images")
    for number in range(FILES):
        with open(f"{at}/images/{number:04}.jpg", "wb") as file:
            file.write(content(number))
    cluster.umount(at)
    cluster.run("cache", "evict", "s3://demo/images", "-o", f"endpoint={endpoint}")


def read_epoch(name, at, distance):
    """Reads and checks all files in random order, as a DataLoader would. Returns the seconds."""

    def is_intact(file_name):
        with open(f"{at}/images/{file_name}", "rb") as file:
            return file.read() == expected[file_name]

    expected = {f"{number:04}.jpg": content(number) for number in range(FILES)}
    before = distance.downloads
    begun = time.monotonic()
    names = os.listdir(f"{at}/images")
    random.shuffle(names)
    with concurrent.futures.ThreadPoolExecutor(READERS) as readers:
        intact = sum(readers.map(is_intact, names))
    seconds = time.monotonic() - begun
    if intact != FILES:
        sys.exit(f"only {intact} of {FILES} files came back as they were written")
    print(f"   {name}: {seconds:.1f} s, and the store sent {distance.downloads - before:,} files", flush=True)
    return seconds


def hand_over_checkpoint(writer, reader):
    data = os.urandom(CHECKPOINT_BYTES)
    # The reader now knows that there is no such file, and must be told otherwise.
    if os.path.exists(f"{reader}/model.pt"):
        sys.exit("the checkpoint exists before it was written")
    begun = time.monotonic()
    with open(f"{writer}/model.pt", "wb") as file:
        file.write(data)
    saved = time.monotonic()
    with open(f"{reader}/model.pt", "rb") as file:
        opened = time.monotonic()
        if file.read() != data:
            sys.exit("the checkpoint differs on the second node")
    print(f"   node1 saved {CHECKPOINT_BYTES >> 20} MiB in {saved - begun:.1f} s; node2 opened it {1000 * (opened - saved):.0f} ms later, and every byte matches")
    return data


def kill_under_reader(cluster, at, data):
    """Kills the mount's process while a reader checks the checkpoint again and again."""
    piece = 256 << 10
    pauses = []
    is_done = threading.Event()

    def read():
        with open(f"{at}/model.pt", "rb", buffering=0) as file:
            while not is_done.is_set():
                offset = random.randrange(len(data) // piece) * piece
                # Otherwise the kernel would answer from its page cache.
                os.posix_fadvise(file.fileno(), 0, 0, os.POSIX_FADV_DONTNEED)
                begun = time.monotonic()
                if os.pread(file.fileno(), piece, offset) != data[offset : offset + piece]:
                    sys.exit("a read returned wrong bytes")
                pauses.append(time.monotonic() - begun)

    def serving_pid():
        return json.loads(cluster.run("stats", at, "--json"))["pid"]

    with concurrent.futures.ThreadPoolExecutor(1) as pool:
        reader = pool.submit(read)
        try:
            victim = serving_pid()
            time.sleep(1)
            os.kill(victim, signal.SIGKILL)
            time.sleep(3)
        finally:
            is_done.set()
        reader.result()
    print(f"   process {serving_pid()} took over from {victim}; the longest of {len(pauses):,} reads took {max(pauses):.2f} s, and none failed")


def tell_story(cluster, store):
    say(f"three masters and three workers start, in front of an S3 server that is {STORE_DELAY_MS} ms away")
    store.create_bucket("demo")
    cluster.start()
    fill_bucket(cluster, store)
    distance = Distance(store)
    # Jobs mount their datasets read-only. A read-write mount would ask the store for the mode of each file.
    dataset1 = cluster.mount("node1", distance.endpoint, "ro")
    dataset2 = cluster.mount("node2", distance.endpoint, "ro")
    node1 = cluster.mount("node1", distance.endpoint, "rw")
    node2 = cluster.mount("node2", distance.endpoint, "rw")

    say(f"two nodes each read {FILES:,} images of {FILE_BYTES // 1000} kB in random order")
    first = read_epoch("node1", dataset1, distance)
    second = read_epoch("node2", dataset2, distance)
    print(f"   node2 was {first / second:.1f} times as fast")

    say("one node saves a checkpoint, and the other reads it at once")
    data = hand_over_checkpoint(node1, node2)

    say("node2's client is killed with SIGKILL, under a reader that checks every byte")
    kill_under_reader(cluster, node2, data)

    say(f"the dashboard is at {cluster.dashboard}")


def main():
    program, weed, *options = sys.argv[1:]
    # Handle SIGTERM like Ctrl-C, so that the mounts and the servers are cleaned up.
    signal.signal(signal.SIGTERM, signal.default_int_handler)
    with tempfile.TemporaryDirectory(prefix="efc-demo-") as directory:
        store = Store(weed, directory)
        cluster = Cluster(program, directory)
        try:
            tell_story(cluster, store)
            if "--keep" in options:
                print(f"   the mounts are {', '.join(cluster.mounted)}; Ctrl-C ends everything", flush=True)
                try:
                    signal.pause()
                except KeyboardInterrupt:
                    pass
            else:
                print("   it ends now; `./run demo --keep` leaves everything running")
        except KeyboardInterrupt:
            sys.exit("interrupted")
        finally:
            cluster.stop()
            store.stop()


main()
