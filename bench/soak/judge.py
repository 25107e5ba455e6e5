"""Injects the faults, decides which errors they excuse, watches memory and descriptors, and reports."""

import collections, contextlib, http.client, json, multiprocessing, os, random, re, threading, time

import evidence
from faults import EXCUSES, KINDS, Fault
from hosts import MiB, quantile, thread
from loads import FILL_SECONDS, Loads
from readers import Readers
from world import MOUNTS, WRITABLE, World, metrics_port

GRACE = 10  # A fault excuses errors for one lease period after its end.
HANG = 120  # The seconds that an operation may go on after a fault has healed.
SNAPSHOT_SECONDS = 300
GROWTH_MINUTES = 45  # In a shorter run, the first third is too short to fill the caches.
SLACK = {"heap MiB": 1, "resident MiB": 2, "descriptors": 10}  # What a process may gain, whatever its size.
HAS_HEAP = "(m0|n0) (?!supervisor)"  # The processes whose heap is sampled.
# A master also fills a write buffer of RocksDB. As the leader, it has two descriptors for each client.
MASTER_SLACK = {"heap MiB": 4, "resident MiB": 4, "descriptors": 2 * (3 * len(MOUNTS) + 11)}


class Judge:
    """Collects the results of one run."""

    def __init__(self, world):
        self.world, self.begun, self.pids = world, time.monotonic(), world.processes()
        self.faults, self.violations, self.oldest, self.filled = [], [], (self.begun, "none"), {}
        self.counts, self.notes = collections.Counter(), collections.Counter()
        self.errors, self.slowest = collections.Counter(), collections.Counter()
        self.samples = collections.defaultdict(lambda: collections.defaultdict(list))

    def violate(self, what):
        """Fails the run, which goes on."""
        fault = self.faults[-1].kind if self.faults else "no fault"
        self.violations.append(f"{time.strftime('%T')} (after {fault}) {what}")
        if len(self.violations) <= 100:
            print("VIOLATION", self.violations[-1])

    def excuse(self, start, end, facts):
        """Returns the kind of a fault that overlapped a failed operation and may cause its error."""
        for fault in self.faults:
            if fault.start <= end and start <= fault.healed + GRACE:
                for excuse in EXCUSES:
                    patterns = [pattern.replace("TARGET", fault.target) for pattern in excuse]
                    if all(map(re.fullmatch, patterns, (fault.kind, *facts))):
                        return fault.kind
        return None

    def listen(self, pipe):
        """Takes the reports of the loads until they end."""
        while True:
            try:
                self.counts, self.notes, self.oldest, slowest, errors, violations = pipe.recv()
            except EOFError:
                return
            if self.faults:
                kind = self.faults[-1].kind
                self.slowest[kind] = max(self.slowest[kind], round(slowest, 1))
            for start, end, facts, detail in errors:
                kind = self.excuse(start, end, facts)
                self.errors[f"{kind or 'NOT EXCUSED'}: {facts[1]} {facts[3]}"] += 1
                if not kind:
                    violations.append(f"{' '.join(facts)} after {end - start:.1f} s, {detail}")
            for violation in violations:
                self.violate(violation)

    def watch(self):
        """Samples each process every five seconds, and prints the progress every minute."""
        for tick in range(1, 1 << 60):
            for name, pid in self.world.processes().items():
                try:
                    with open(f"/proc/{pid}/status") as status:
                        memory = int(re.search(r"RssAnon:\s*(\d+)", status.read())[1]) / 1024
                    self.samples[name]["resident MiB"].append(round(memory, 1))
                    self.samples[name]["descriptors"].append(len(os.listdir(f"/proc/{pid}/fd")))
                except (OSError, TypeError):
                    pass  # The process has just ended.
            time.sleep(max(0, self.begun + 5 * tick - time.monotonic()))
            if tick % 12 == 0:
                print(f"{time.strftime('%T')} minute {tick // 12}: {self.summary()}")

    def watch_heap(self, name):
        """Samples the heap of a process on m0 or n0. It has a thread of its own, because a fault can stall the answer."""
        host = self.world.masters[0] if name.startswith("m0") else self.world.hosts[0]
        while True:
            time.sleep(20)
            with contextlib.suppress(OSError, http.client.HTTPException):
                if used := evidence.metrics(host, metrics_port(name.split()[-1]))("efc_heap_used_bytes"):
                    self.samples[name]["heap MiB"].append(round(used / MiB, 1))

    def summary(self):
        """Returns the totals in one line."""
        return (f"{self.counts.total() + self.errors.total()} operations, {self.notes['bytes verified'] // MiB} MiB verified, "
                f"{len(self.faults)} faults, {self.errors.total()} errors, {len(self.violations)} violations")

    def settle(self, replaces="nothing"):
        """Waits for all operations that have begun by now. Then checks that no process has ended."""
        now = time.monotonic()
        time.sleep(GRACE)
        while self.oldest[0] < now:
            if time.monotonic() > now + HANG:
                raise TimeoutError(f"hang: {self.oldest[1]} began {time.monotonic() - self.oldest[0]:.0f} s ago")
            time.sleep(0.5)
        before, self.pids = self.pids, self.world.processes()
        for name, pid in before.items():
            if name not in self.pids or (self.pids[name] != pid and not re.fullmatch(replaces, name)):
                self.violate(f"{name} has ended by itself")

    def inject(self, kinds, seed, seconds):
        """Injects each kind of fault once in each round, with a calm after every fault."""
        rng, waiting = random.Random(seed), []
        self.settle()
        while (elapsed := time.monotonic() - self.begun) < seconds:
            if elapsed < seconds / 3 or not self.filled:
                self.filled = evidence.of_caches(self.world, self.counts, self.filled)
            # A new snapshot empties the caches of its mounts, so the first stays until they have filled.
            if elapsed > min(FILL_SECONDS, seconds / 3) + SNAPSHOT_SECONDS * self.world.snapshot.value:
                self.world.advance_snapshot()
            if not kinds:
                self.settle()
                continue
            waiting = waiting or rng.sample(kinds, len(kinds))
            fault = Fault(waiting.pop(), self.world, rng)
            self.faults.append(fault)
            began = time.strftime("%T")
            getattr(fault, f"do_{fault.kind}")()
            fault.healed = time.monotonic()
            print(f"{began} {fault.kind} {fault.target}".rstrip() + f", {fault.healed - fault.start:.0f} s")
            self.settle(fault.replaces)
            time.sleep(rng.uniform(1, 5))

    def growth(self, judged):
        """Returns each process's medians in the thirds of the run. Judges those that no fault ends.

        Buffers and idle connections come and go, so one level can differ from another by chance. A process has
        grown if most of its last third lies above most of its middle third.
        """
        table = collections.defaultdict(dict)
        for name, series in sorted(self.samples.items()):
            if re.match(HAS_HEAP, name) and "heap MiB" not in series and judged:
                self.violate(f"{name} has never shown its heap")
            for unit, samples in sorted(series.items(), reverse=True):
                third = len(samples) // 3
                _, middle, last = parts = [samples[i * third:(i + 1) * third] or samples for i in range(3)]
                table[name][unit] = [quantile(part, 0.5) for part in parts]
                before, after = quantile(middle, 0.75), quantile(last, 0.25)
                slack = SLACK[unit] + (MASTER_SLACK[unit] if name == "m0 master" else 0)
                if judged and name.startswith(("m0", "n0")) and after > before + slack:
                    self.violate(f"{name} has grown from {before} to {after} {unit}")
        return table

    def require(self, rows, judged):
        """Returns a table of evidence. Each row is a value and the least that it must be."""
        for name, (value, least) in rows.items():
            if judged and value < least:
                self.violate(f"{name}: {value}, and not at least {least}")
        return {name: {"found": value, "least": least} for name, (value, least) in rows.items()}

    def report(self, options):
        """Prints the report, and writes it as JSON."""
        minutes, is_long = (time.monotonic() - self.begun) / 60, options.minutes >= GROWTH_MINUTES
        faults = collections.Counter(fault.kind for fault in self.faults)
        try:
            features = evidence.of_features(self.world, self.notes, faults)
        except OSError as error:
            features = {}
            self.violate(f"the first host does not show its metrics: {error!r}")
        tables = {
            "operations": self.counts,
            "faults": {kind: {"count": faults[kind], "slowest operation, s": self.slowest[kind]} for kind in faults},
            "errors": {"all that the applications saw": self.errors.total(), **self.errors},
            "features in use": self.require(features, True),
            "caches of n0 within the first third": self.require(self.filled, is_long),
            "medians of the first, middle and last third": self.growth(is_long),
        }
        for title, table in tables.items():
            print(f"\n{title}")
            for name, value in sorted(table.items()):
                cells = [f"{k}: {v} ".ljust(36) for k, v in value.items()] if isinstance(value, dict) else [str(value)]
                print(f"  {name:60} {''.join(cells)}".rstrip())
        print("\nGrowth is judged on m0 and n0." if is_long else "\nToo short to judge the caches and growth.")
        print(f"{'FAIL' if self.violations else 'PASS'}: seed {options.seed}, {minutes:.1f} minutes, {self.summary()}")
        if options.json:
            with open(options.json, "w") as out:
                run = dict(seed=options.seed, minutes=minutes, nfs=self.world.nfs_version, violations=self.violations)
                json.dump({**run, **tables, "samples": self.samples}, out)


def soak(options):
    """Runs the soak inside its namespaces, and returns the exit status."""
    world = World(options.seed)
    judge, kinds = Judge(world), [kind for kind in KINDS if re.search(options.faults, kind)]
    print(f"seed {options.seed}, NFS {world.nfs_version}, {len(kinds)} kinds of faults, {len(judge.pids)} processes")
    (receiver, sender), stop = multiprocessing.Pipe(False), multiprocessing.Event()
    loads = Loads(world, options.seed)
    plan = loads.plan() + Readers(loads).plan()
    multiprocessing.get_context("fork").Process(target=loads.run, args=(plan, sender, stop, options.sabotage)).start()
    sender.close()
    listener = threading.Thread(target=judge.listen, args=(receiver,), daemon=True)
    listener.start()
    thread(judge.watch)
    for name in filter(re.compile(HAS_HEAP).match, judge.pids):
        thread(judge.watch_heap, name)
    schedule = threading.Thread(target=conduct, args=(judge, kinds, options, stop, listener), daemon=True)
    schedule.start()
    schedule.join(options.minutes * 60 + 5 * HANG)  # A fault or its repair can hang too.
    if not all(judge.counts[f"{dataset} audit of the store"] for dataset in WRITABLE):
        judge.violate(f"the run did not finish its audit; the oldest operation is {judge.oldest[1]}")
    judge.report(options)
    return bool(judge.violations)


def conduct(judge, kinds, options, stop, listener):
    """Runs the faults, and waits for the audit. A hang or a failed repair ends the run early."""
    try:
        judge.inject(kinds, options.seed, options.minutes * 60)
        stop.set()
        listener.join(2 * HANG)
    except Exception as error:
        judge.violate(repr(error))
