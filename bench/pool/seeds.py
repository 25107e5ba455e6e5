"""Reproduces the shape of each experiment that EFC's sources have published.

Two cores cannot fill a real cluster's links. Every link therefore has a tenth of its real rate, and
its real latency. Each row gives the published figure, ours, a peer's and our goal.
"""

import json
import mmap
import os
import random
import socket
import subprocess
import sys
import threading
import time
from concurrent.futures import ThreadPoolExecutor

from hosts import EFC, HUB, TOOLS, Host, KiB, MiB, admin, cluster, each, gaps, quantile, sh, timed
from nas_jobs import make_table

EXPERIMENTS = {}
HERE = os.path.dirname(os.path.abspath(__file__))
HEADER = f"{'experiment':11}{'measure':74}{'published':>10}{'EFC':>9}{'peer':>9}{'goal':>8}"
# A tenth of a node's 25 Gbit/s, and of the 5 Gbit/s that the NAS of Fluid's article gave.
NODE_MBIT = 2500
ORIGIN_MBIT = 500
NAS_MS = 1
BUCKET_MS = 20
# Round trips are counted by the time that this much more latency adds.
PROBE_MS = 10
# The dataset of the face recognition job has about 45 images of 8 KB for each person.
FACES = {f"{person}/{image}.jpg": 8000 for person in range(400) for image in range(45)}


def experiment(function):
    return EXPERIMENTS.setdefault(function.__name__, function)


def setting(text):
    print(f"{sys.argv[-1]:11}({text})", flush=True)


def result(what, ours, published="", peer="", least=None, most=None):
    def show(value):
        return f"{value:.3g}" if isinstance(value, float) and value < 1000 else str(value).split(".")[0]

    is_missed = (least is not None and ours < least) or (most is not None and ours > most)
    gaps.append(is_missed)
    goal = f">= {least}" if least is not None else f"<= {most}" if most is not None else ""
    verdict = "MISSED" if is_missed else "ok" if goal else ""
    print(f"{sys.argv[-1]:11}{what:74}{show(published):>10}{show(ours):>9}{show(peer):>9}{goal:>8}  {verdict}", flush=True)


def content(name, size):
    return name.encode().ljust(size)


def fill(directory, files):
    for name, size in files.items():
        os.makedirs(os.path.dirname(f"{directory}/{name}"), exist_ok=True)
        with open(f"{directory}/{name}", "wb") as out:
            out.write(content(name, size))


def limit(device, mbit):
    sh(f"tc qdisc replace dev {device} root tbf rate {mbit}mbit burst 256k latency 20ms")


def limit_nodes(hosts, mbit=NODE_MBIT):
    for host in hosts:
        host.limit(mbit)
        limit(host.name, mbit)


class Origin:
    """A dataset whose server stands behind a relay with a latency."""

    count = 0

    def __init__(self, server_port, latency_ms, files):
        Origin.count += 1
        self.name = f"d{Origin.count}"
        self.port = 20000 + Origin.count
        self.counters = 21000 + Origin.count
        self.files = files
        subprocess.Popen(f"{TOOLS}/efc-lag {self.port} {server_port} {latency_ms} {self.counters} --listen {HUB}".split())
        time.sleep(0.3)

    def sent(self):
        with socket.create_connection(("127.0.0.1", self.counters)) as relay:
            return json.loads(relay.makefile().readline()).get("down", 0)


class Nas:
    """NFS-Ganesha, which speaks version 3 to the mounts."""

    def __init__(self, files):
        self.files = files
        os.makedirs("/run/export")
        fill("/run/export", files)
        server = subprocess.Popen([f"{TOOLS}/efc-serve", "ganesha", "/run/export"], stdout=subprocess.PIPE, text=True)
        self.port = int(server.stdout.readline().split("127.0.0.1:")[1].split("/")[0])
        self.mount_port = int(server.stdout.readline().split("=")[1])
        subprocess.Popen(f"{TOOLS}/efc-lag {self.mount_port} {self.mount_port} 0 --listen {HUB}".split())
        # A file that has just changed is neither prefetched nor trusted for long.
        time.sleep(3)

    def at(self, latency_ms):
        origin = Origin(self.port, latency_ms, self.files)
        admin(f"dataset create {origin.name} nfs://{HUB}:{origin.port}/run/export -o mount_port={self.mount_port},vers=3")
        return origin


def bucket(files, latency_ms=BUCKET_MS, is_writable=False):
    if is_writable:
        command = "efc-oss-server --dialect s3 --bucket b"
    else:
        fill("/run/data/b", files)
        command = "efc-s3ro /run/data"
    server = subprocess.Popen(f"{TOOLS}/{command}".split(), stdout=subprocess.PIPE, text=True)
    origin = Origin(int(server.stdout.readline().split("127.0.0.1:")[1].split('"')[0]), latency_ms, files)
    admin(f"dataset create {origin.name} s3://b -o endpoint=http://{HUB}:{origin.port}")
    return origin


def mount_s3fs(host, origin):
    """Puts s3fs with its defaults where EFC's mount would be."""
    at = f"/run/{origin.name}"
    keys = "AWSACCESSKEYID=efckey AWSSECRETACCESSKEY=efcsecret"
    host.run(f"mkdir -p {at}; mountpoint -q {at} && umount {at}; {keys} s3fs b {at} -o url=http://{HUB}:{origin.port},use_path_request_style")


def check(host, origin, names):
    for name in names:
        with open(host.path(origin, name), "rb", 0) as file:
            assert file.read() == content(name, origin.files[name]), f"wrong bytes in {name}"


def epoch(hosts, origin, seed):
    """Returns the seconds in which four processes on each host read all files in a shuffled order."""
    names = list(origin.files)
    random.Random(seed).shuffle(names)
    readers = hosts * 4
    start = time.monotonic()
    children = []
    for number, host in enumerate(readers):
        children.append(os.fork())
        if children[-1] == 0:
            try:
                check(host, origin, names[number::len(readers)])
                os._exit(0)
            finally:
                os._exit(1)
    assert all(os.waitpid(child, 0)[1] == 0 for child in children), "a reader has failed"
    return time.monotonic() - start


def kernel_calls():
    """Returns the calls for each file that Linux's NFS client makes in the jobs of kernel_nfs.py."""
    os.makedirs("guest")
    kernel = os.environ["EFC_KERNEL"]
    command = [f"{HERE}/../../e2e/vm.sh", kernel, "guest", "/usr/bin/python3", "-B", f"{HERE}/kernel_nfs.py", kernel]
    lines = subprocess.check_output(command, text=True).splitlines()
    return json.loads(next(line for line in lines if line.startswith("{")))


@experiment
def faces():
    hosts = cluster(count=4)
    nas = Nas(FACES)
    setting(f"{len(FACES)} images of 8 KB, two shuffled epochs, 16 readers on four hosts; the peer is Linux's NFS client")

    def two_epochs(latency_ms, options="ro"):
        origin = nas.at(latency_ms)
        each(lambda host: host.mount(origin, options), hosts)
        seconds = epoch(hosts, origin, 1) + epoch(hosts, origin, 2)
        each(lambda host: host.run(f"{EFC} umount /run/{origin.name}"), hosts)
        return seconds

    near = two_epochs(NAS_MS)
    # At 1 ms, the readers' waits hide behind each other's CPU time, which would flatter us.
    far = two_epochs(3 * PROBE_MS)
    farther = two_epochs(6 * PROBE_MS)
    without_prefetch = two_epochs(NAS_MS, "prefetch=off")
    reads_of_each = 2 * len(FACES) / 16
    ours = (farther - far) * 1000 / (3 * PROBE_MS) / reads_of_each
    theirs = kernel_calls()["faces"]
    result("round trips to the NAS that a read waits for", ours, peer=theirs)
    result("% less time spent waiting for the NAS", 100 * (1 - ours / theirs), 87, least=90)
    floor = theirs * reads_of_each * NAS_MS / 1000
    result(f"seconds at {NAS_MS} ms; the peer's are only its round trips, without CPU time", near, peer=floor)
    result("seconds with prefetch=off", without_prefetch)


@experiment
def nasjobs():
    (host,) = cluster(count=1)
    nas = Nas({})
    make_table("/run/export")
    time.sleep(3)
    setting("SQLite scans 4 MiB twice, and 8 MiB are written and read back; the peer is Linux's NFS client")

    def seconds(job, latency_ms):
        origin = nas.at(latency_ms)
        host.mount(origin, "rw")
        # SQLite resolves links in a path, so it cannot enter the host through /proc.
        program = f'import nas_jobs; nas_jobs.{job}("/run/{origin.name}")'
        return timed(host.run, f"cd {HERE} && {sys.executable} -B -c '{program}'")

    theirs = kernel_calls()
    # The jobs have few round trips, so only a long one stands out from their CPU time.
    far_ms = 10 * PROBE_MS
    for name, job in ("sqlite", "scan_twice"), ("readback", "write_and_read"):
        waits = max(seconds(job, NAS_MS + far_ms) - seconds(job, NAS_MS), 0) * 1000 / far_ms
        result(f"{name}: round trips; the peer's are all its calls, some of them parallel", waits, peer=theirs[name])


@experiment
def smallnas():
    (host,) = cluster(count=1)
    files = {f"old/d{n // 50}/f{n}": 4 * KiB for n in range(500)}
    nas = Nas(files)
    setting("one process writes 500 files of 4 KiB, and reads 500 others twice; the peer is Linux's NFS client")

    def job(latency_ms, options):
        origin = nas.at(latency_ms)
        host.mount(origin, options)
        start = time.monotonic()
        fill(host.path(origin, origin.name), files)
        host.run(f"sync /run/{origin.name}")
        written = time.monotonic()
        for _ in range(2):
            check(host, origin, sorted(files))
        return written - start, time.monotonic() - written

    theirs = kernel_calls()
    for options in ("rw", "rw,writeback"):
        near = job(NAS_MS, options)
        far = job(NAS_MS + PROBE_MS, options)
        write, read = (max(f - n, 0) * 1000 / PROBE_MS / len(files) for f, n in zip(far, near))
        result(f"{options}: round trips to write a file", write, peer=theirs["write"])
        result(f"{options}: round trips to read a file twice", read, peer=theirs["read"])
        result(f"{options}: times fewer round trips in all", (theirs["write"] + theirs["read"]) / (write + read), 1.5, least=2)
        floor = (theirs["write"] + theirs["read"]) * len(files) * NAS_MS / 1000
        result(f"{options}: seconds at {NAS_MS} ms; the peer's are only its round trips", sum(near), peer=floor)


@experiment
def secondpod():
    size = 512 * MiB
    hosts = cluster("--cache-memory 512MiB", count=3)
    origin = Nas({"big": size}).at(NAS_MS)
    limit("hub", ORIGIN_MBIT)
    limit_nodes(hosts)
    setting(f"512 MiB, three workers, NAS {ORIGIN_MBIT} Mbit/s and {NAS_MS} ms, nodes {NODE_MBIT} Mbit/s; the peer is the first pod")
    each(lambda host: host.mount(origin), hosts)
    (first,) = hosts[0].read(origin, ["big"])
    before = origin.sent()
    (second,) = hosts[1].read(origin, ["big"])
    result("MiB/s of the first pod", size / MiB / first, 648)
    result("times as fast in the second pod", first / second, 1.6, least=3)
    result("MiB that the NAS sends for it", round((origin.sent() - before) / MiB), peer=round(before / MiB), most=0)


@experiment
def stream():
    size = 256 * MiB
    workers = cluster("--cache-memory 320MiB", count=4)
    reader = Host("reader")
    origin = bucket({"big": size})
    limit("hub", ORIGIN_MBIT)
    limit_nodes(workers, ORIGIN_MBIT)
    limit_nodes([reader])
    setting(f"256 MiB, store {BUCKET_MS} ms, store and workers {ORIGIN_MBIT} Mbit/s, reader {NODE_MBIT} Mbit/s; the peer is s3fs")
    mount_s3fs(reader, origin)
    (peer,) = reader.read(origin, ["big"])
    reader.run(f"umount /run/{origin.name}")
    for host in workers[1:]:
        admin(f"workers drain {host.name}")
    link = size * 8 / 1e6 / ORIGIN_MBIT
    before = 0
    for count in (1, 2, 4):
        for host in workers[1:count]:
            admin(f"workers undrain {host.name}")
        admin(f"warmup dataset://{origin.name}")
        reader.mount(origin)
        (seconds,) = reader.read(origin, ["big"])
        ratio = link / seconds
        result(f"{count} workers: times the origin's rate", ratio, 2.8 if count == 4 else "", link / peer, least=round(before * 1.25, 1) or None)
        before = ratio


@experiment
def randomread():
    size = 256 * MiB
    cluster("--cache-memory 512MiB", count=1)
    reader = Host("reader")
    origin = bucket({"big": size}, 29)
    setting("reads of 4 KiB with O_DIRECT, store 29 ms, no added latency between hosts, TLS; the peer is s3fs")

    def median_ms(count, flags):
        file = os.open(reader.path(origin, "big"), os.O_RDONLY | flags)
        buffer = mmap.mmap(-1, 4 * KiB)
        # Each read lies in a MiB of its own, so none profits from an earlier one.
        offsets = random.sample(range(MiB, size, MiB), count)
        seconds = [timed(os.preadv, file, [buffer], offset) for offset in offsets]
        assert buffer[:] == b" " * (4 * KiB)
        os.close(file)
        return quantile(seconds, 0.5) * 1000

    mount_s3fs(reader, origin)
    peer = median_ms(10, 0)
    reader.run(f"umount /run/{origin.name}")
    reader.mount(origin, "prefetch=off")
    cold = median_ms(50, os.O_DIRECT)
    admin(f"warmup dataset://{origin.name}")
    reader.mount(origin, "prefetch=off")
    warm = median_ms(250, os.O_DIRECT)
    result("ms from the store", cold, 29, peer)
    result("ms from a remote worker", warm, 0.3)
    result("times as fast", cold / warm, 97, least=50)


@experiment
def cached():
    hosts = cluster(count=2)
    origin = bucket({f"c{n % 20}/{n}.jpg": 100 * KiB for n in range(2000)})
    limit_nodes(hosts)
    setting(f"2,000 images of 100 KiB, 8 readers on two hosts, store {BUCKET_MS} ms, nodes {NODE_MBIT} Mbit/s; the peer is s3fs")
    each(lambda host: mount_s3fs(host, origin), hosts)
    peer = [epoch(hosts, origin, seed) for seed in (1, 2)]
    each(lambda host: host.run(f"umount /run/{origin.name}"), hosts)
    ours = []
    for seed in (1, 2):
        # A real dataset does not fit in the page cache.
        each(lambda host: host.mount(origin), hosts)
        ours.append(epoch(hosts, origin, seed))
    result("seconds of the first epoch", ours[0], peer=peer[0])
    result("seconds of the second epoch", ours[1], peer=peer[1])
    result("times as fast as the plain mount", peer[1] / ours[1], 2, least=5)


@experiment
def split():
    (host,) = cluster(count=1)
    mnist = {"mnist/train-images": 9_912_422, "mnist/train-labels": 28_881, "mnist/images": 1_648_877, "mnist/labels": 4_542}
    images = {f"images/{n // 100}/{n}.jpg": 100 * KiB for n in range(1000)}
    origin = bucket(mnist | images, is_writable=True)
    setting(f"a job loads its data again after it has saved a result, store {BUCKET_MS} ms; the peer is EFC with a split")
    host.mount(origin, "rw,writeback")
    fill(host.path(origin, ""), origin.files)
    out = f"/run/out-{origin.name}"
    masters = os.environ["EFC_MASTER"]

    def reload_seconds(files, options):
        host.mount(origin, options)
        saved = f"/run/{origin.name}/result" if options == "rw" else f"{out}/result"
        check(host, origin, files)
        seconds = []
        for _ in range(5):
            host.run(f"head -c 100K /dev/urandom > {saved}")
            seconds.append(timed(check, host, origin, files))
        return quantile(seconds, 0.5)

    host.run(f"sync /run/{origin.name}; mkdir {out}; {EFC} mount dataset://{origin.name} {out} -o rw,master={masters},pki={host.dir}/client,staging={host.dir}/out")
    for name, files in (("MNIST's four files", mnist), ("1,000 images", images)):
        joined = reload_seconds(files, "rw")
        apart = reload_seconds(files, "ro")
        result(f"{name}: ms on one read-write mount", joined * 1000, 1542 if files is mnist else "", apart * 1000)
        result(f"{name}: times as fast with a split", joined / apart, 1.8, most=1.2)


@experiment
def pause():
    (host,) = cluster(count=1)
    origin = bucket({"big": 16 * MiB})
    host.mount(origin)
    check(host, origin, ["big"])
    at = f"/run/{origin.name}"
    setting("a program reads a cached file with O_DIRECT throughout")

    def longest_read(command):
        file = os.open(host.path(origin, "big"), os.O_RDONLY | os.O_DIRECT)
        buffer = mmap.mmap(-1, 4 * KiB)
        is_over = threading.Event()

        def read():
            longest = 0
            while not is_over.wait(0.002):
                longest = max(longest, timed(os.preadv, file, [buffer], MiB))
                assert buffer[:] == b" " * (4 * KiB)
            return longest

        reader = ThreadPoolExecutor().submit(read)
        host.run(command)
        # The supervisor slows the restarts of a process that dies young.
        time.sleep(12)
        is_over.set()
        longest = reader.result()
        os.close(file)
        return longest

    kill = f"kill -9 $({EFC} stats {at} | sed -n 's/.*(pid \\([0-9]*\\),.*/\\1/p')"
    for what, command in (("SIGKILL", kill), ("an upgrade", f"{EFC} upgrade {at}")):
        result(f"{what}: seconds of the longest read in three tries", max(longest_read(command) for _ in range(3)), "seconds", most=1)


@experiment
def strmvol():
    setting("the published figure is 2,000 images/s on four nodes; this is `./run bench snapshots copy`")
    subprocess.run([sys.executable, "-B", f"{HERE}/../snapshots.py", "copy"], check=True)
