"""The applications, and the model of what they must see.

They are threads of one process. It starts no others, because a child would share its files and locks.
"""

import collections, contextlib, copy, errno, fcntl, http.client, itertools, os, random, threading, time, traceback

from hosts import KiB, MiB
from world import BUCKET, DRAFTS, GATEWAY, NAS, WRITABLE, WRITEBACK, content, in_store, rclone

SIZES = [100] * 4 + [20 * KiB] * 8 + [300 * KiB] * 4 + [3 * MiB] * 2
RECENT_CHANGES, CHURN_FILES = 8192, 16  # What an NFS source remembers, and the files of one `churn`.
FILL_SECONDS = 15 * 60  # The loads that fill the caches aim at this, which leaves them time to catch up.
CHECKPOINT_BYTES = 2 * MiB  # A file becomes a draft at 1 MiB.
serial = itertools.count(1)


class Refused(Exception):
    """A request to a gateway has failed, or a call has given a result that counts as an error."""


def read(path):
    """Returns a file's bytes, or None if it does not exist."""
    try:
        file = open(path, "rb", 0)
    except FileNotFoundError:
        return None
    with file:
        return file.read()


def write(path, flags, data, offset=0, durable=False):
    """Writes in pieces. Its return is the acknowledgement."""
    fd = os.open(path, os.O_WRONLY | flags, 0o644)
    try:
        os.lseek(fd, offset, os.SEEK_SET)
        while data:
            data = memoryview(data)[os.write(fd, data[:256 * KiB]):]
        if durable:
            os.fsync(fd)
    except OSError:
        # The close of a draft then fails with EIO, which would hide the cause from the judge.
        with contextlib.suppress(OSError):
            os.close(fd)
        raise
    os.close(fd)


def sync(directory):
    """Waits until the origin has all changes below a directory."""
    fd = os.open(directory, os.O_RDONLY)
    try:
        os.fsync(fd)
    finally:
        os.close(fd)


def key(dataset, name):
    """Returns the path of a writable dataset's file at a gateway."""
    return f"/{dataset}/{dataset}/{name}"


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
        self.earlier = []  # The slot as it was during each change that the origin may still lack.
        self.failed, self.last = False, "nothing"

    def commit(self, data, renamed):
        """Records that a change was acknowledged."""
        self.earlier = [*self.earlier, copy.copy(self)]
        self.names, self.states, self.torn = self.names[::-1] if renamed else self.names, [(data, None)], None

    def allows(self, state):
        """Tells whether the names may hold these contents."""
        if state in self.states:
            return True
        if any(slot.allows(state if slot.names == self.names else state[::-1]) for slot in self.earlier):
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
        self.mutex, self.running, self.notes = threading.Lock(), {}, collections.Counter()
        self.counts, self.errors, self.violations, self.slowest = collections.Counter(), [], [], 0
        rng = random.Random(seed)
        self.free = {name: [Slot(name, rng) for _ in range(24)] for name in WRITABLE}
        self.retired = {name: [] for name in WRITABLE}
        self.counter = {name: dict(acknowledged={0}, floor=0, ceiling=0, failed=collections.defaultdict(set)) for name in WRITABLE}
        self.latest = {name: dict(floor=0, doubtful=set()) for name in WRITABLE}
        # The versions that each host's checkpoint may have: the last one that was saved, and all whose saves failed.
        self.checkpoints = collections.defaultdict(lambda: dict(saved=0, failed=set()))

    def count(self, what, amount=1):
        """Adds to a total of the report."""
        with self.mutex:
            self.counts[what] += amount

    def note(self, what, amount=1):
        """Adds to a total that is evidence, and not an operation."""
        with self.mutex:
            self.notes[what] += amount

    def expect(self, good, size, complaint):
        """Counts verified bytes, or reports what `complaint` returns."""
        if good:
            self.note("bytes verified", size)
        else:
            where = self.running[threading.get_ident()][1]
            self.violations.append(f"{where}: {complaint()}")

    @contextlib.contextmanager
    def operation(self, host, dataset, kind, name, top=False):
        """Counts and times an operation, and passes its error to the judge.

        Yields the directory that the mount may change, or with `top` its root.
        """
        start = time.monotonic()
        outer = self.running.get(threading.get_ident())
        self.running[threading.get_ident()] = start, f"{host.name} {dataset} {kind} {name}"
        try:
            yield f"/proc/{host.pid}/root/run/{dataset}" + ("" if top else f"/{dataset}")
            self.count(f"{dataset} {kind}")
        except (OSError, Refused) as error:
            code = errno.errorcode[error.errno] if isinstance(error, OSError) else error.args[0]
            call = traceback.extract_tb(error.__traceback__)[-1].line
            self.errors.append((start, time.monotonic(), (host.name, dataset, kind, code), f"{name}: {call}: {error}"))
        self.slowest = max(self.slowest, time.monotonic() - start)
        del self.running[threading.get_ident()]
        if outer:
            self.running[threading.get_ident()] = outer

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
        return state

    def change(self, host, dataset, rng, gateway=False):
        """Makes one change, through a mount or a gateway. With `writeback`, up to three pile up before a sync."""
        with self.borrow(dataset, rng) as slot:
            slot.failed, kinds = True, []
            for _ in range(rng.randint(1, 3) if dataset in WRITEBACK else 1):
                kinds.append(self.apply(host, slot, rng, gateway))
                if not kinds[-1]:
                    return
            is_replicated = dataset == "s3-rep" and not {"delete", "rename"} & set(kinds)
            if dataset not in WRITEBACK or is_replicated or self.confirm(host, slot, rng, "delete" in kinds):
                slot.earlier, slot.failed = [], False

    def apply(self, host, slot, rng, gateway):
        """Changes a slot. Returns the kind of the change, or None if it has failed."""
        dataset, name, old, done = slot.dataset, slot.names[0], slot.states[0][0], None
        kinds = ["overwrite", "patch", "append", "append", "rename", "delete"] if old else ["create"]
        kind = rng.choice(["gateway put"] * 3 + ["gateway delete"] if gateway else kinds)
        size = 18 * MiB if rng.random() < 0.003 else rng.choice(SIZES)  # The former is sent in parts.
        data = content(name, next(serial), rng.randint(size * 9 // 10, size))
        durable = rng.random() < (0.1 if dataset in WRITEBACK else 0.5)
        slot.last = f"{kind} on {host.name} at {time.strftime('%T')}"
        with self.operation(host, dataset, kind, name) as root:
            if kind == "rename":
                slot.states += [(old, old), (None, old)]  # A bucket copies and then deletes.
                os.rename(f"{root}/{name}", f"{root}/{slot.names[1]}")
                data = old
            elif kind.endswith("delete"):
                data = None
                slot.states.append((None, None))
                request(host, "DELETE", key(dataset, name)) if gateway else os.unlink(f"{root}/{name}")
            elif gateway:
                slot.states.append((data, None))
                request(host, "PUT", key(dataset, name), data)
            else:
                flags = dict(create=os.O_CREAT | os.O_EXCL, overwrite=os.O_TRUNC, append=os.O_APPEND, patch=0)
                kept = old if kind in ("append", "patch") else b""
                offset = rng.randrange(len(kept)) if kind == "patch" else len(kept)
                piece, data = data, kept[:offset] + data + kept[offset + len(data):]
                slot.torn = kept, data
                write(f"{root}/{name}", flags[kind], piece, offset, durable)
            if kind == "create" and not os.path.exists(in_store(dataset, name)):
                self.expect(dataset in WRITEBACK, 0, lambda: "the store lacks the file after `close`")
                self.note(f"{dataset}: files closed before the store had them")
            slot.commit(data, kind == "rename")
            done = kind
        return done

    def confirm(self, host, slot, rng, has_removal):
        """Often looks at pending changes from any host, and then syncs them. Returns whether all went well."""
        dataset, name, start, is_synced = slot.dataset, slot.names[0], time.monotonic(), False
        if rng.random() < 0.5:
            with self.operation(rng.choice(self.world.hosts), dataset, "read of a pending change", name) as root:
                if self.check(slot, lambda name: read(f"{root}/{name}")) != slot.states[0]:
                    facts = host.name, dataset, "pending change", "unseen"
                    self.errors.append((start, time.monotonic(), facts, f"{name}: {slot.last}"))
        with self.operation(host, dataset, "sync of a removal" if has_removal else "sync", name) as root:
            sync(f"{root}/{os.path.dirname(name)}")
            is_synced = True
        return is_synced

    def churn(self, host, dataset, _rng):
        """Creates, checks and removes tiny files, which fills the tables of recent changes and of ACLs."""
        files = {name: content(name, 0, 100) for name in (f"churn/{next(serial)}" for _ in range(CHURN_FILES))}
        with self.operation(host, dataset, "churn", min(files)) as root:
            for name, data in files.items():
                write(f"{root}/{name}", os.O_CREAT | os.O_EXCL, data)
            sync(f"{root}/churn")
            for name, data in files.items():
                self.expect(read(f"{root}/{name}") == data, len(data), lambda: f"wrong bytes in {name}")
                os.unlink(f"{root}/{name}")

    def gateway_churn(self, host, dataset, _rng):
        """Does the same through a gateway."""
        paths = [key(dataset, f"gateway/{next(serial)}") for _ in range(CHURN_FILES)]
        with self.operation(host, dataset, "gateway churn", paths[0]):
            for path in paths:
                data = content(path, 0, 100)
                request(host, "PUT", path, data)
                self.expect(request(host, "GET", path) == data, len(data), lambda: f"wrong bytes in {path}")
                request(host, "DELETE", path)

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
                    self.check(slot, lambda name: request(host, "GET", key(dataset, name)))
                else:
                    self.check(slot, lambda name: read(f"{root}/{name}"))

    def use_gateway(self, host, dataset, rng):
        """Uses the same slots as the mounts."""
        rng.choice((self.change, self.verify))(host, dataset, rng, gateway=True)

    def check_counter(self, dataset, fetch, own=()):
        """Returns the counter, which must include each increment that was acknowledged before.

        `own` has the values of the increments that have failed on the reader's host.
        """
        counter = self.counter[dataset]
        floor, data = counter["floor"], fetch() or b""
        stored = read(in_store(dataset, "locked/counter")) if dataset.startswith("nfs") else b""
        if data.isdigit() and stored.isdigit() and int(data) in own and int(data) < floor <= int(stored):
            raise Refused("own refused write", f"{data}, and not {floor}")
        good = len(data) == 12 and data.isdigit() and floor <= int(data) <= counter["ceiling"]
        self.expect(good, 12, lambda: f"the counter is {data}, and not from {floor} to {counter['ceiling']}; NAS: {stored}")
        return int(data) if good else counter["ceiling"]

    def increment(self, host, dataset, rng):
        """Adds one to the shared counter, under either kind of lock."""
        counter, lock = self.counter[dataset], rng.choice((fcntl.flock, fcntl.lockf))
        with self.operation(host, dataset, "increment", lock.__name__) as root:
            with open(f"{root}/locked/counter", "r+b", 0) as file:
                lock(file, fcntl.LOCK_EX)
                value = self.check_counter(dataset, lambda: file.read(64), counter["failed"][host.name]) + 1
                counter["failed"][host.name].add(value)
                counter["ceiling"] = max(counter["ceiling"], value)
                time.sleep(rng.random() / 5)  # Faults should often meet a lock that is held.
                os.pwrite(file.fileno(), b"%012d" % value, 0)
                os.fsync(file.fileno())
                counter["failed"][host.name].remove(value)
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
            if dataset in WRITEBACK:
                sync(f"{root}/shared")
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

    def check_checkpoint(self, writer, dataset, data):
        """Checks for the whole of a version whose save has ended."""
        checkpoint = self.checkpoints[writer.name, dataset]
        versions = {checkpoint["saved"], *checkpoint["failed"]}
        is_whole = any(data == content("checkpoint", version, CHECKPOINT_BYTES) for version in versions)
        self.expect(is_whole, CHECKPOINT_BYTES, lambda: f"found {describe([data])}, and not all of a version in {versions}")

    def save(self, host, dataset, rng):
        """Overwrites a checkpoint slowly, while another host reads it. That reader must get the former version."""
        checkpoint = self.checkpoints[host.name, dataset]
        name = f"checkpoints/{host.name}"
        version = next(serial)
        data = content("checkpoint", version, CHECKPOINT_BYTES)
        reader = rng.choice([other for other in self.world.hosts if other is not host])
        with self.operation(host, dataset, "save", name) as root:
            with open(f"{root}/{name}", "wb") as file:
                file.write(data[:3 * MiB // 2])
                time.sleep(rng.uniform(0, 4))  # Faults should often meet an open draft.
                with self.operation(reader, dataset, "read during a save", name) as other_root:
                    self.check_checkpoint(host, dataset, read(f"{other_root}/{name}"))
                    self.note(f"{dataset}: reads of a checkpoint during its save")
                checkpoint["failed"].add(version)
                file.write(data[3 * MiB // 2:])
            sync(f"{root}/checkpoints")
            checkpoint["failed"].remove(version)
            checkpoint["saved"] = version

    def repeat(self, load, host, dataset, pause, goal=0):
        """Runs one load until the end. `pause` is the mean time between its operations.

        The first `goal` operations fill a cache, and keep to a schedule instead.
        """
        rng, begun = random.Random(f"{self.seed} {load.__name__} {host.name} {dataset}"), time.monotonic()
        try:
            for done in itertools.takewhile(lambda _: not self.stopping, itertools.count(1)):
                load(host, dataset, rng)
                due = begun + FILL_SECONDS * done / max(goal, 1) - time.monotonic()
                time.sleep(max(0.05, due) if done < goal else rng.uniform(0, 2 * pause))
        except Exception:
            self.violations.append(f"a load has crashed: {traceback.format_exc()}")

    def savers(self, dataset):
        """Returns the hosts that save checkpoints: one whose growth is judged, and one whose mounts get killed."""
        return self.world.hosts[:2] if dataset in DRAFTS else []

    def prepare(self, dataset):
        """Creates the directories and shared files. `keep` stops a gateway from removing a directory."""
        with self.operation(self.world.hosts[0], dataset, "prepare", "") as root:
            os.mkdir(root)
            for directory in ("d0", "d1", "d2", "d3", "locked", "shared", "churn", "gateway", "rescued", "checkpoints"):
                os.mkdir(f"{root}/{directory}")
                write(f"{root}/{directory}/keep", os.O_CREAT, b"")
            write(f"{root}/locked/counter", os.O_CREAT, b"%012d" % 0)
            write(f"{root}/shared/latest", os.O_CREAT, content("latest", 0, 200 * KiB))
            for host in self.savers(dataset):
                write(f"{root}/checkpoints/{host.name}", os.O_CREAT, content("checkpoint", 0, CHECKPOINT_BYTES))
            sync(root)

    def sabotage(self):
        """Flips one bit of a file and deletes another, in each store and behind EFC's back."""
        for dataset in WRITABLE:
            flipped, deleted = [slot for slot in self.free[dataset] if slot.states[0][0]][:2]
            data = flipped.states[0][0]
            write("/run/flipped", os.O_CREAT | os.O_TRUNC, data[:-1] + bytes([data[-1] ^ 1]))
            store = f"{NAS if dataset.startswith('nfs') else BUCKET}/{dataset}"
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
            for saver in self.savers(dataset):
                self.check_checkpoint(saver, dataset, read(f"{root}/checkpoints/{saver.name}"))
            known = {name for slot in slots for name in slot.names}
            found = {f"d{i}/{name}" for i in range(4) for name in os.listdir(f"{root}/d{i}")}
            strays = {name for name in found - known if not name[3:].startswith(("keep", ".efc"))}
            conflicts = {name for name in strays if ".efc-conflict-" in name or ".efc-unordered-" in name}
            for name in conflicts if store else []:
                self.errors.append((0, time.monotonic(), (host.name, dataset, "upload", "conflict file"), name))
            self.expect(strays == conflicts, 0, lambda: f"nobody has left these files: {strays}")

    def plan(self):
        """Returns the arguments of `repeat` for each load that changes files or checks such changes."""
        hosts, plan = self.world.hosts, []
        for dataset in WRITABLE:
            slower = 3 if dataset in WRITEBACK else 1.5  # Two cores must keep up with all loads.
            loads = (self.change, 0.4), (self.verify, 0.2), (self.increment, 1), (self.follow, 1)
            plan += [(load, host, dataset, pause * slower) for load, pause in loads for host in hosts]
            plan += [(self.use_gateway, host, dataset, 0.5) for host in self.world.gateways if dataset in GATEWAY]
            plan += [(self.save, host, dataset, 2) for host in self.savers(dataset)]
            plan.append((self.publish, hosts[0], dataset, slower))
        churns = (self.churn, "nfs"), (self.churn, "nfs-wb"), (self.gateway_churn, "nfs")
        return plan + [(load, hosts[0], dataset, 4, RECENT_CHANGES // CHURN_FILES) for load, dataset in churns]

    def work(self, plan, stop, sabotage):
        """Runs all loads until `stop` is set, and then the audits."""
        hosts = self.world.hosts
        for dataset in WRITABLE:
            self.prepare(dataset)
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
        for dataset in WRITABLE:
            store = f"{NAS if dataset.startswith('nfs') else '/run/bucket'}/{dataset}"
            if dataset.startswith("s3"):
                rclone(f"copy {BUCKET}/{dataset} {store}")
            self.audit(hosts[0], dataset, store)

    def run(self, plan, pipe, stop, sabotage):
        """Reports the totals, the oldest operation in progress, and what is new since the last report."""
        work = threading.Thread(target=self.work, args=(plan, stop, sabotage), daemon=True)
        work.start()
        working = True
        while working:
            work.join(1)
            working = work.is_alive()
            oldest = min(list(self.running.values()), default=(time.monotonic(), "none"))
            news = [[items.pop(0) for _ in range(len(items))] for items in (self.errors, self.violations)]
            slowest, self.slowest = self.slowest, 0
            with self.mutex:
                pipe.send((self.counts, self.notes, oldest, slowest, *news))
