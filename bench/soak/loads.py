"""The applications, and the model of what they must see.

They are threads of one process. It starts no others, because a child would share its files and locks.
"""

import collections, contextlib, errno, fcntl, http.client, itertools, os, random, threading, time, traceback

from hosts import KiB, MiB
from world import NAS, READ_ONLY, WRITABLE, content, rclone

SIZES = [100] * 4 + [20 * KiB] * 8 + [300 * KiB] * 4 + [3 * MiB] * 2
serial = itertools.count(1)


class Refused(Exception):
    """A request to a gateway has failed."""


def read(path):
    """Returns a file's bytes, or None if it does not exist."""
    try:
        file = open(path, "rb", 0)
    except FileNotFoundError:
        return None
    with file:
        return file.read()


def write(path, flags, data, offset=0, sync=False):
    """Writes in pieces. Its return is the acknowledgement."""
    fd = os.open(path, os.O_WRONLY | flags, 0o644)
    try:
        os.lseek(fd, offset, os.SEEK_SET)
        while data:
            data = memoryview(data)[os.write(fd, data[:256 * KiB]):]
        if sync:
            os.fsync(fd)
    finally:
        os.close(fd)


def request(host, method, path, body=None):
    """Asks a gateway once, without retries. Returns None if a GET finds no such key."""
    try:
        with contextlib.closing(http.client.HTTPConnection(host.ip, 7490)) as connection:
            connection.request(method, path, body)
            response = connection.getresponse()
            data = response.read()
    except (OSError, http.client.HTTPException) as error:
        raise Refused("disconnected", repr(error)) from error
    if method == "GET" and response.status == 404 and b"NoSuchKey" in data:
        return None
    if response.status >= 300:
        raise Refused(f"HTTP {response.status}", data[-300:])
    return data


def describe(state):
    """Shortens the contents of some files for a message."""
    return [data and f"{len(data)} bytes from {data[:32].splitlines()[0]}" for data in state]


class Slot:
    """A file that moves between two names. One thread uses it at a time, so its content is known.

    A failed change may take effect late or in part. The slot is then never changed again.
    """

    def __init__(self, dataset, rng):
        stem = f"d{rng.randrange(4)}/f{next(serial)}"
        self.dataset, self.names = dataset, [f"{stem}a", f"{stem}b"]
        self.states = [(None, None)]  # What the two names may hold.
        self.torn = None  # The old and new bytes of a failed write, which may be mixed.
        self.failed, self.last = False, "nothing"

    def allows(self, state):
        """Tells whether the names may hold these contents."""
        if state in self.states:
            return True
        if not self.torn or state[0] is None or state[1] is not None:
            return False
        data, (old, new) = state[0], self.torn
        mixed = zip(data, old.ljust(len(new), b"\0"), new)
        return len(old) <= len(data) <= len(new) and (new.startswith(data) or all(b in (o, n) for b, o, n in mixed))


class Loads:
    """All loads. `run` sends their results to the judge every second."""

    def __init__(self, world, seed):
        self.world, self.seed, self.stopping = world, seed, False
        self.mutex, self.running = threading.Lock(), {}
        self.counts, self.errors, self.violations, self.slowest = collections.Counter(), [], [], 0
        rng = random.Random(seed)
        self.free = {name: [Slot(name, rng) for _ in range(24)] for name in WRITABLE}
        self.retired = {name: [] for name in WRITABLE}
        self.counter = {name: dict(acknowledged={0}, floor=0, ceiling=0) for name in WRITABLE}
        self.latest = {name: dict(floor=0, doubtful=set()) for name in WRITABLE}

    def count(self, what, amount=1):
        """Adds to a total of the report."""
        with self.mutex:
            self.counts[what] += amount

    def expect(self, good, size, complaint):
        """Counts verified bytes, or reports what `complaint` returns."""
        if good:
            self.count("bytes verified", size)
        else:
            where = self.running[threading.get_ident()][1]
            self.violations.append(f"{where}: {complaint()}")

    @contextlib.contextmanager
    def operation(self, host, dataset, kind, name):
        """Counts and times an operation, and passes its error to the judge. Yields the mount's root."""
        start = time.monotonic()
        self.running[threading.get_ident()] = start, f"{host.name} {dataset} {kind} {name}"
        try:
            yield f"/proc/{host.pid}/root/run/{dataset}"
            self.count(f"{dataset} {kind}")
        except (OSError, Refused) as error:
            code = errno.errorcode[error.errno] if isinstance(error, OSError) else error.args[0]
            call = traceback.extract_tb(error.__traceback__)[-1].line
            self.errors.append((start, time.monotonic(), (host.name, dataset, kind, code), f"{name}: {call}: {error}"))
        self.slowest = max(self.slowest, time.monotonic() - start)
        del self.running[threading.get_ident()]

    @contextlib.contextmanager
    def borrow(self, dataset, rng):
        """Lends one of the slots that were used last, so that hosts often follow each other closely."""
        with self.mutex:
            free = self.free[dataset]
            slot = free.pop(-rng.randint(1, rng.choice((2, len(free)))))
        yield slot
        if slot.failed:
            self.retired[dataset].append(slot)
        if slot.failed or (slot.states == [(None, None)] and rng.random() < 0.2):
            slot = Slot(dataset, rng)
        free.append(slot)

    def check(self, slot, fetch):
        """Compares both names of a slot with the model. A rename moves from the first to the second."""
        state = tuple(map(fetch, slot.names))
        self.expect(slot.allows(state), sum(len(data or b"") for data in state),
                    lambda: f"found {describe(state)}, but {slot.last} left {list(map(describe, slot.states))}")

    def change(self, host, dataset, rng, gateway=False):
        """Makes one change, through a mount or a gateway."""
        with self.borrow(dataset, rng) as slot:
            name, old = slot.names[0], slot.states[0][0]
            kinds = ["overwrite", "patch", "append", "append", "rename", "delete"] if old else ["create"]
            kind = rng.choice(["gateway put"] * 3 + ["gateway delete"] if gateway else kinds)
            size = 18 * MiB if rng.random() < 0.003 else rng.choice(SIZES)  # The former is sent in parts.
            data, sync = content(name, next(serial), rng.randint(size * 9 // 10, size)), rng.random() < 0.5
            slot.failed, slot.last = True, f"{kind} on {host.name} at {time.strftime('%T')}"
            with self.operation(host, dataset, kind, name) as root:
                if kind == "rename":
                    slot.states += [(old, old), (None, old)]  # A bucket copies and then deletes.
                    os.rename(f"{root}/{name}", f"{root}/{slot.names[1]}")
                    slot.names.reverse()
                    data = old
                elif kind.endswith("delete"):
                    data = None
                    slot.states.append((None, None))
                    request(host, "DELETE", f"/{dataset}/{name}") if gateway else os.unlink(f"{root}/{name}")
                elif gateway:
                    slot.states.append((data, None))
                    request(host, "PUT", f"/{dataset}/{name}", data)
                else:
                    flags = dict(create=os.O_CREAT | os.O_EXCL, overwrite=os.O_TRUNC, append=os.O_APPEND, patch=0)
                    kept = old if kind in ("append", "patch") else b""
                    offset = rng.randrange(len(kept)) if kind == "patch" else len(kept)
                    piece, data = data, kept[:offset] + data + kept[offset + len(data):]
                    slot.torn = kept, data
                    write(f"{root}/{name}", flags[kind], piece, offset, sync)
                slot.states, slot.torn, slot.failed = [(data, None)], None, False

    def verify(self, host, dataset, rng, gateway=False):
        """Checks a slot's bytes, or its names in a listing."""
        with self.borrow(dataset, rng) as slot:
            kind = "gateway get" if gateway else rng.choice(["read"] * 4 + ["list"])
            with self.operation(host, dataset, kind, slot.names[0]) as root:
                if kind == "list":
                    directory = os.path.dirname(slot.names[0])
                    listed = {f"{directory}/{name}" for name in os.listdir(f"{root}/{directory}")}
                    found = [os.stat(f"{root}/{name}").st_size if name in listed else None for name in slot.names]
                    sizes = [data and len(data) for data in slot.states[0]]
                    self.expect(found == sizes, 0, lambda: f"found the sizes {found}, but {slot.last} left {sizes}")
                elif gateway:
                    self.check(slot, lambda name: request(host, "GET", f"/{dataset}/{name}"))
                else:
                    self.check(slot, lambda name: read(f"{root}/{name}"))

    def use_gateway(self, host, dataset, rng):
        """Uses the same slots as the mounts."""
        rng.choice((self.change, self.verify))(host, dataset, rng, gateway=True)

    def scan(self, host, dataset, rng):
        """Reads a read-only file from its start or from anywhere, past the page cache."""
        name = f"f{rng.randrange(rng.choice((12, len(self.world.archive))))}"
        data = self.world.archive[name]
        offset, size = rng.choice([(0, len(data) + 1)] + [(rng.randrange(len(data)), rng.randrange(MiB))] * 4)
        with self.operation(host, dataset, "read", name) as root, open(f"{root}/{name}", "rb") as file:
            os.posix_fadvise(file.fileno(), 0, 0, os.POSIX_FADV_DONTNEED)
            file.seek(offset)
            found = file.read(size)
            self.expect(found == data[offset:offset + size], len(found), lambda: f"wrong {size} bytes at {offset}")

    def check_counter(self, dataset, fetch):
        """Returns the counter, which must include each increment that was acknowledged before."""
        counter = self.counter[dataset]
        floor, data = counter["floor"], fetch() or b""
        good = len(data) == 12 and data.isdigit() and floor <= int(data) <= counter["ceiling"]
        self.expect(good, 12, lambda: f"the counter is {data}, and not from {floor} to {counter['ceiling']}")
        return int(data) if good else counter["ceiling"]

    def increment(self, host, dataset, rng):
        """Adds one to the shared counter, under either kind of lock."""
        counter, lock = self.counter[dataset], rng.choice((fcntl.flock, fcntl.lockf))
        with self.operation(host, dataset, "increment", lock.__name__) as root:
            with open(f"{root}/locked/counter", "r+b", 0) as file:
                lock(file, fcntl.LOCK_EX)
                value = self.check_counter(dataset, lambda: file.read(64)) + 1
                counter["ceiling"] = max(counter["ceiling"], value)
                time.sleep(rng.random() / 5)  # Faults should often meet a lock that is held.
                os.pwrite(file.fileno(), b"%012d" % value, 0)
                os.fsync(file.fileno())
                self.expect(value not in counter["acknowledged"], 0, lambda: f"two holders have written {value}")
                counter["acknowledged"].add(value)
                counter["floor"] = max(counter["floor"], value)
                lock(file, fcntl.LOCK_UN)

    def publish(self, _host, dataset, rng):
        """Replaces the file `latest` with a rename on any host, while others read it."""
        latest, version = self.latest[dataset], next(serial)
        with self.operation(rng.choice(self.world.hosts), dataset, "publish", version) as root:
            write(f"{root}/shared/next{version}", os.O_CREAT, content("latest", version, 200 * KiB))
            latest["doubtful"].add(version)
            os.rename(f"{root}/shared/next{version}", f"{root}/shared/latest")
            latest["floor"] = version
            latest["doubtful"].remove(version)

    def check_latest(self, dataset, floor, data):
        """Checks for one whole version that is not outdated, unless its failed rename came late."""
        words = (data or b"")[:32].split()
        version = int(words[1]) if len(words) > 1 and words[1].isdigit() else -1
        fresh = version >= floor or version in self.latest[dataset]["doubtful"]
        self.expect(fresh and data == content("latest", version, 200 * KiB), 200 * KiB,
                    lambda: f"found {describe([data])}, and not all of version {floor} or a later one")

    def follow(self, host, dataset, rng):
        """Reads `latest` slowly. The open file must keep working when another host replaces it."""
        floor = self.latest[dataset]["floor"]
        with self.operation(host, dataset, "follow", "shared/latest") as root:
            with open(f"{root}/shared/latest", "rb") as file:
                head = file.read(rng.choice((0, 100)))
                time.sleep(rng.random() / 2)
                self.check_latest(dataset, floor, head + file.read())

    def repeat(self, load, host, dataset, pause):
        """Runs one load until the end. `pause` is the mean time between its operations."""
        rng = random.Random(f"{self.seed} {load.__name__} {host.name} {dataset}")
        try:
            while not self.stopping:
                load(host, dataset, rng)
                time.sleep(rng.uniform(0, 2 * pause))
        except Exception:
            self.violations.append(f"a load has crashed: {traceback.format_exc()}")

    def prepare(self, dataset):
        """Creates the directories and shared files. `keep` stops a gateway from removing a directory."""
        with self.operation(self.world.hosts[0], dataset, "prepare", "") as root:
            for directory in ("d0", "d1", "d2", "d3", "locked", "shared"):
                os.mkdir(f"{root}/{directory}")
                write(f"{root}/{directory}/keep", os.O_CREAT, b"")
            write(f"{root}/locked/counter", os.O_CREAT, b"%012d" % 0)
            write(f"{root}/shared/latest", os.O_CREAT, content("latest", 0, 200 * KiB))

    def sabotage(self):
        """Flips one bit of a file and deletes another, in each store and behind EFC's back."""
        for dataset in WRITABLE:
            flipped, deleted = [slot for slot in self.free[dataset] if slot.states[0][0]][:2]
            data = flipped.states[0][0]
            write("/run/flipped", os.O_CREAT | os.O_TRUNC, data[:-1] + bytes([data[-1] ^ 1]))
            store = f"{NAS}/nfs" if dataset == "nfs" else "store:soak/s3"
            rclone(f"copyto --ignore-times /run/flipped {store}/{flipped.names[0]}")
            rclone(f"deletefile {store}/{deleted.names[0]}")

    def audit(self, host, dataset, store=None):
        """Checks all files through a mount, or in a directory with the store's own content."""
        slots = self.free[dataset] + self.retired[dataset]
        with self.operation(host, dataset, "audit of the store" if store else "audit", "") as root:
            root = store or root
            for slot in slots:
                self.check(slot, lambda name: read(f"{root}/{name}"))
            self.check_counter(dataset, lambda: read(f"{root}/locked/counter"))
            self.check_latest(dataset, self.latest[dataset]["floor"], read(f"{root}/shared/latest"))
            known = {name for slot in slots for name in slot.names}
            found = {f"d{i}/{name}" for i in range(4) for name in os.listdir(f"{root}/d{i}")}
            strays = {name for name in found - known if not name[3:].startswith(("keep", ".efc"))}
            self.expect(not strays, 0, lambda: f"nobody has left these files: {strays}")

    def work(self, stop, sabotage):
        """Runs all loads until `stop` is set, and then the audits."""
        hosts, plan = self.world.hosts, []
        for dataset in WRITABLE:
            self.prepare(dataset)
            loads = (self.change, 0.4), (self.verify, 0.2), (self.increment, 1), (self.follow, 1)
            plan += [(load, host, dataset, pause) for load, pause in loads for host in hosts]
            plan += [(self.use_gateway, host, dataset, 0.5) for host in self.world.gateways]
            plan.append((self.publish, hosts[0], dataset, 1))
        plan += [(self.scan, host, dataset, 0.7) for dataset in READ_ONLY for host in hosts]
        threads = [threading.Thread(target=self.repeat, args=arguments, daemon=True) for arguments in plan]
        for load in threads:
            load.start()
        stop.wait()
        self.stopping = True
        for load in threads:
            load.join()
        for host, dataset in itertools.product(hosts, WRITABLE):
            self.audit(host, dataset)
        if sabotage:
            self.sabotage()
        rclone("copy store:soak/s3 /run/bucket")
        self.audit(hosts[0], "nfs", f"{NAS}/nfs")
        self.audit(hosts[0], "s3", "/run/bucket")

    def run(self, pipe, stop, sabotage):
        """Reports the totals, the oldest operation in progress, and what is new since the last report."""
        work = threading.Thread(target=self.work, args=(stop, sabotage), daemon=True)
        work.start()
        working = True
        while working:
            work.join(1)
            working = work.is_alive()
            oldest = min(list(self.running.values()), default=(time.monotonic(), "none"))
            news = [[items.pop(0) for _ in range(len(items))] for items in (self.errors, self.violations)]
            slowest, self.slowest = self.slowest, 0
            with self.mutex:
                pipe.send((dict(self.counts), oldest, slowest, *news))
