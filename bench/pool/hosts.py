"""Simulated hosts and stores. Each host has its own network, mounts, /run, /dev/shm and name, and uses TLS."""

import fcntl, json, os, random, select, signal, socket, struct, subprocess, sys, tempfile, threading, time
from concurrent.futures import ThreadPoolExecutor
from urllib.request import ProxyHandler, build_opener

EFC = os.path.abspath(os.environ["EFC_BIN"])
TOOLS = os.path.dirname(EFC)
KiB, MiB, HUB = 1 << 10, 1 << 20, "10.9.0.254"
MASTER_HTTP_PORT = 7481
SCENARIOS, gaps = {}, []
ISOLATE = "setpriv --pdeathsig KILL unshare --mount --net --pid --fork --kill-child --mount-proc".split()


def sh(command): subprocess.run(command, shell=True, check=True, stdout=subprocess.DEVNULL)
def thread(work, *args): threading.Thread(target=work, args=args, daemon=True).start()
def each(work, items): return list(ThreadPoolExecutor(len(items) or 1).map(work, items))
def quantile(values, q): return sorted(values)[int(q * (len(values) - 1))]
def scenario(function): return SCENARIOS.setdefault(function.__name__, function)


def start_hub():
    """Prepares the namespaces that ISOLATE has made: the bridge between the hosts, and the stores' keys."""
    sh("mount -t tmpfs none /run; mount -t sysfs none /sys; ip link set lo up")
    # Without an address of its own, a bridge changes it when a host is added, and is unreachable for a while.
    sh(f"ip link add hub address 02:00:00:00:00:01 type bridge; ip addr add {HUB}/24 dev hub; ip link set hub up")
    os.environ.update(AWS_ACCESS_KEY_ID="efckey", AWS_SECRET_ACCESS_KEY="efcsecret", NO_PROXY="*", no_proxy="*")


def timed(work, *args):
    start = time.monotonic()
    work(*args)
    return time.monotonic() - start


def background(work):
    """Runs `work` in a child process, so that it does not compete with the readers' threads."""
    if os.fork() == 0:
        try: work()
        finally: os._exit(0)


def row(what, measured, ideal, most=None, least=None):
    gap = (most is not None and measured > most) or (least is not None and measured < least)
    limit = f"<= {most}" if most is not None else f">= {least}" if least is not None else ""
    gaps.append(gap)
    print(f"{sys.argv[-1]:11}{what:80}{round(measured, 2):>9}{ideal:>7}{limit:>9}  {'GAP' if gap else 'ok' if limit else ''}", flush=True)


class Store:
    """A bucket, 20 ms away, and a dataset of the same name. `files` maps names to sizes; None makes it writable,
    and its server then takes `options`."""

    def __init__(self, name, files=None, slow_every=0, options=""):
        self.name, self.files = name, files
        for file, size in (files or {}).items():
            os.makedirs(os.path.dirname(f"/run/data/{name}/{name}/{file}"), exist_ok=True)
            with open(f"/run/data/{name}/{name}/{file}", "wb") as out:
                out.write(file.encode())
                out.truncate(size)
        command = f"efc-s3ro --latency-ms 20 /run/data/{name}" if files else f"efc-oss-server --dialect s3 --bucket {name} {options}"
        server = subprocess.Popen(f"{TOOLS}/{command}".split(), stdout=subprocess.PIPE, text=True)
        self.port = int(server.stdout.readline().split("127.0.0.1:")[1].split('"')[0])
        listener = socket.create_server((HUB, self.port), backlog=1024)
        background(lambda: self.relay(listener, slow_every))
        self.create()

    def create(self): admin(f"dataset create {self.name} s3://{self.name} -o endpoint=http://{HUB}:{self.port}")

    def relay(self, listener, slow_every):
        """Offers the server to the hosts, and holds back one request in `slow_every` for 3 s."""
        requests = iter(range(1, 1 << 60))

        def copy(source, sink):
            try:
                while chunk := source.recv(256 * KiB):
                    if slow_every and chunk.startswith(b"GET /") and next(requests) % slow_every == 0: time.sleep(3)
                    sink.sendall(chunk)
                sink.shutdown(socket.SHUT_WR)
            except OSError: pass
        while True:
            ends = listener.accept()[0], socket.create_connection(("127.0.0.1", self.port))
            for source, sink in (ends, ends[::-1]):
                source.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
                thread(copy, source, sink)

    def control(self, path, body=None):
        return build_opener(ProxyHandler({})).open(f"http://127.0.0.1:{self.port}/-/{path}", body and json.dumps(body).encode()).read()

    def sent(self):
        stats = json.loads(self.control("stats"))
        return stats.get("bytes", stats.get("bytes_out"))

    def fetched(self, work, size=None):
        """Returns the bytes that the store sends during `work`, as a multiple of `size` or of all its data."""
        before = self.sent()
        work()
        return (self.sent() - before) / (size or sum(self.files.values()))


class Host:
    count = 0

    def __init__(self, name, round_trip=0):
        Host.count += 1
        self.name, self.ip, self.dir = name, f"10.9.0.{Host.count}", f"{os.getcwd()}/{name}"
        os.makedirs(self.dir)
        setup = f"hostname {name}; for d in /run /dev/shm; do mount -t tmpfs none $d; done; echo; exec sleep inf"
        holder = subprocess.Popen(["unshare", "-nmui", "sh", "-c", setup], cwd=self.dir, stdout=subprocess.PIPE)
        holder.stdout.readline()
        self.pid = holder.pid
        self.delay_line(round_trip) if round_trip else sh(f"ip link add name {name} type veth peer name eth0 netns {self.pid}")
        sh(f"ip link set dev {name} master hub up")
        self.run(f"ip link set lo up; ip addr add {self.ip}/24 dev eth0; ip link set eth0 up")
        for role in ("master", "worker", "client"): sh(f"{EFC} pki issue {role} {name} --authority authority --to {name}/{role}")

    def delay_line(self, round_trip):
        """Connects the host through two TAP devices and delays each packet, for kernels without netem."""
        taps = [os.open("/dev/net/tun", os.O_RDWR) for _ in range(2)]
        for tap, name in zip(taps, (self.name, "eth0")):
            fcntl.ioctl(tap, 0x400454CA, struct.pack("16sH", name.encode(), 0x1002))  # TUNSETIFF, a TAP without headers
        sh(f"ip link set eth0 netns {self.pid}")

        def forward():
            held = []
            while True:
                for tap in select.select(taps, [], [], max(0, held[0][0] - time.monotonic()) if held else None)[0]:
                    held.append((time.monotonic() + round_trip / 2, sum(taps) - tap, os.read(tap, 1 << 16)))
                while held and held[0][0] <= time.monotonic():
                    try: os.write(*held.pop(0)[1:])
                    except OSError: pass
        background(forward)

    def enter(self, command): return ["nsenter", "-t", str(self.pid), "-n", "-m", "-u", "-i", "-w", "sh", "-c", command]
    def sent(self): return int(open(f"/sys/class/net/{self.name}/statistics/rx_bytes").read())
    def received(self): return int(open(f"/sys/class/net/{self.name}/statistics/tx_bytes").read())
    def limit(self, mbit): self.run(f"tc qdisc replace dev eth0 root tbf rate {mbit}mbit burst 128k latency 20ms")
    def path(self, store, file): return f"/proc/{self.pid}/root/run/{store.name}/{file}"

    def run(self, command, seconds=60, check=True):
        with tempfile.TemporaryFile("w+") as out:
            try: status = subprocess.Popen(self.enter(command), stdout=out, stderr=out).wait(seconds)
            except subprocess.TimeoutExpired: status = -1
            out.seek(0)
            self.output = out.read()
        assert status == 0 or not check, f"{self.name}: {command}: {self.output}"
        return status == 0

    def start(self, role, options):
        command = f"exec {EFC} {role} {options} --pki {role} --log-file {role}.log"
        setattr(self, role, subprocess.Popen(self.enter(command), stdout=subprocess.PIPE))

    def start_worker(self, options=None):
        self.options = options or self.options
        self.start("worker", f"--listen 0.0.0.0:7100 --advertise {self.ip} --unix /run/worker.sock {self.options}")
        assert self.worker.stdout.readline(), f"{self.name}: the worker did not start"

    def stop_worker(self, how):
        self.worker.send_signal(how)
        self.worker.wait()

    def mount(self, store, options="ro", check=True):
        """Mounts the dataset afresh, which also drops its page cache."""
        at, masters = f"/run/{store.name}", os.environ["EFC_MASTER"].replace(",", ";")
        return self.run(f"mkdir -p {at}; mountpoint -q {at} && {EFC} umount {at}; {EFC} mount dataset://{store.name} {at} "
                        f"--log-file {self.dir}/mount-{store.name}.log -o 'master={masters},pki={self.dir}/client,staging={self.dir}/staging,{options}'", check=check)

    def read(self, store, files, pause=0):
        """Reads whole files past the page cache's old contents, and returns the seconds for each."""
        def one(file):
            with open(self.path(store, file), "rb", 0) as f:
                os.posix_fadvise(f.fileno(), 0, 0, os.POSIX_FADV_DONTNEED)
                head = f.read(MiB)
                size = len(head) + sum(map(len, iter(lambda: f.read(MiB), b"")))
            assert not store.files or (head.startswith(file.encode()) and size == store.files[file]), f"wrong data in {file}"
        return [(timed(one, file), pause and time.sleep(pause))[0] for file in files]

    def cut(self, match=""):
        self.run(f"nft add table ip cut; nft add chain ip cut in '{{type filter hook input priority 0;}}'; nft add rule ip cut in {match} drop")

    def destroy(self):
        """Pulls the cable, and then the plug."""
        sh(f"ip link set {self.name} nomaster")
        net = os.readlink(f"/proc/{self.pid}/ns/net")
        for how in (signal.SIGSTOP, signal.SIGKILL):
            for pid in filter(str.isdigit, os.listdir("/proc")):
                try: os.readlink(f"/proc/{pid}/ns/net") == net and os.kill(int(pid), how)
                except OSError: pass


def admin(command, timeout=120): return subprocess.check_output(f"{EFC} {command} --pki admin", shell=True, text=True, timeout=timeout)
def small(count, size=100 * KiB): return {f"d{i // 1000}/f{i:05}": size for i in range(count)}


def start_masters(masters, only=None):
    """Starts the masters of a group, or `only` some of them."""
    only = only or masters
    peers = ",".join(f"{i}={m.ip}:7480" for i, m in enumerate(masters, 1))
    for m in only:
        m.start("master", f"--node-id {masters.index(m) + 1} --data-dir state --listen 0.0.0.0:7480 --http 0.0.0.0:{MASTER_HTTP_PORT} --peers {peers} --authority ../authority")
    assert all(m.master.stdout.readline() for m in only), "a master did not start"


def cluster(workers="--cache-memory 256MiB", count=5, masters=1):
    """Starts the masters on hosts of their own, and `count` hosts with a worker each. Returns the latter."""
    sh(f"{EFC} pki init authority && {EFC} pki issue admin admin --authority authority --to admin")
    cluster.masters = [Host(f"m{i}") for i in range(masters)]
    os.environ["EFC_MASTER"] = ",".join(f"{m.ip}:7480" for m in cluster.masters)
    start_masters(cluster.masters)
    hosts = [Host(f"n{i}") for i in range(count)]
    each(lambda h: h.start_worker(workers), hosts)
    time.sleep(1)
    return hosts


def epoch(hosts, store, seed=None):
    """Reads every file once: four threads on each host, in listing order or shuffled."""
    files, readers = list(store.files), hosts * 4
    if seed is not None: random.Random(seed).shuffle(files)
    return sum(each(lambda i: readers[i].read(store, files[i::len(readers)]), range(len(readers))), [])
