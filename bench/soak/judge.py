"""Injects the faults, decides which errors they excuse, watches memory and descriptors, and reports."""

import collections, json, multiprocessing, os, random, re, statistics, threading, time

from faults import EXCUSES, KINDS, Fault
from hosts import MiB, thread
from loads import Loads
from world import World

GRACE = 10  # A fault excuses errors for one lease period after its end.
HANG = 120  # The seconds that an operation may go on after a fault has healed.
GROWTH_MINUTES = 15  # In a shorter run, the caches are still filling.
SLACK = {"MiB": 4, "descriptors": 10}  # What a process may gain besides a tenth.
LEADING = 36  # The descriptors that a master gains when it leads: two for each client.


class Judge:
    """Collects the results of one run."""

    def __init__(self, world):
        self.world, self.begun, self.pids = world, time.monotonic(), world.processes()
        self.faults, self.violations, self.counts, self.oldest = [], [], {}, (self.begun, "none")
        self.errors, self.slowest = collections.Counter(), collections.Counter()
        self.samples = collections.defaultdict(list)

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
                self.counts, self.oldest, slowest, errors, violations = pipe.recv()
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
                    self.samples[name].append((round(memory, 1), len(os.listdir(f"/proc/{pid}/fd"))))
                except (OSError, TypeError):
                    pass  # The process has just ended.
            time.sleep(max(0, self.begun + 5 * tick - time.monotonic()))
            if tick % 12 == 0:
                print(f"{time.strftime('%T')} minute {tick // 12}: {self.summary()}")

    def summary(self):
        """Returns the totals in one line."""
        verified = self.counts.get("bytes verified", 0)
        return (f"{sum(self.counts.values()) - verified} operations, {verified // MiB} MiB verified, "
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

    def inject(self, kinds, seed, deadline):
        """Injects each kind of fault once in each round, with a calm after every fault."""
        rng, waiting = random.Random(seed), []
        self.settle()
        while time.monotonic() < deadline:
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
        """Returns each process's medians in the thirds of the run. Judges those that no fault ends."""
        table = {}
        for name, samples in sorted(self.samples.items()):
            third = len(samples) // 3
            parts = [samples[i * third:(i + 1) * third] or samples for i in range(3)]
            table[name] = {}
            for column, unit in enumerate(SLACK):
                _, middle, last = table[name][unit] = [statistics.median_low(s[column] for s in p) for p in parts]
                slack = SLACK[unit] + (LEADING if (name, unit) == ("m0 master", "descriptors") else 0)
                if judged and name.startswith(("m0", "n0")) and last > middle * 1.1 + slack:
                    self.violate(f"{name} has grown from {middle} to {last} {unit}")
        return table

    def report(self, options):
        """Prints the report, and writes it as JSON."""
        minutes = (time.monotonic() - self.begun) / 60
        faults = collections.Counter(fault.kind for fault in self.faults)
        tables = {
            "operations": self.counts,
            "faults": {kind: {"count": faults[kind], "slowest operation, s": self.slowest[kind]} for kind in faults},
            "errors": self.errors,
            "medians of the first, middle and last third": self.growth(minutes >= GROWTH_MINUTES),
        }
        for title, table in tables.items():
            print(f"\n{title}")
            for name, value in sorted(table.items()):
                cells = [f"{k}: {v}".ljust(28) for k, v in value.items()] if isinstance(value, dict) else [str(value)]
                print(f"  {name:50} {''.join(cells)}".rstrip())
        print("\nGrowth is judged on m0 and n0." if minutes >= GROWTH_MINUTES else "\nToo short to judge growth.")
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
    multiprocessing.get_context("fork").Process(target=loads.run, args=(sender, stop, options.sabotage)).start()
    sender.close()
    listener = threading.Thread(target=judge.listen, args=(receiver,), daemon=True)
    listener.start()
    thread(judge.watch)
    schedule = threading.Thread(target=conduct, args=(judge, kinds, options, stop, listener), daemon=True)
    schedule.start()
    schedule.join(options.minutes * 60 + 5 * HANG)  # A fault or its repair can hang too.
    if judge.counts.get("s3 audit of the store") != 1:
        judge.violate(f"the run did not finish its audit; the oldest operation is {judge.oldest[1]}")
    judge.report(options)
    return bool(judge.violations)


def conduct(judge, kinds, options, stop, listener):
    """Runs the faults, and waits for the audit. A hang or a failed repair ends the run early."""
    try:
        judge.inject(kinds, options.seed, judge.begun + options.minutes * 60)
        stop.set()
        listener.join(2 * HANG)
    except Exception as error:
        judge.violate(repr(error))
