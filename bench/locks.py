"""Measure which share of the work each lock takes while 16 readers read cached data.

A lock that takes 3% would be busy all the time on 33 cores. The program needs no instruments: probes on the slow
paths of its locks find those that threads compete for, and a sampler then watches their words in memory. The run needs
root, x86-64 and a kernel with uprobes.
"""

import argparse
import contextlib
import os
import random
import re
import shutil
import time
from collections import Counter
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass
from functools import partial
from pathlib import Path

from cores import BUCKET, Run, dataset, drop_caches, load, mounted, prepare
from datapath import shell
from namespaces import isolate

READERS = 16
SHARE_MAX = 0.03
# How long the readers run for each search, and for the samples.
SEARCH_S = 1.5
SAMPLE_S = 5.0
# Each watched lock costs the sampler a system call.
WATCHED_MAX = 24
TRACING = Path("/run/tracing")
INSTANCE = TRACING / "instances/efc_locks"
# The slow path of each kind of lock, and the bits of its word that show an exclusive holder.
HELD_BITS = {
    "RawMutex>::lock_slow": 0b1,
    "::lock_exclusive_slow": 0b1000,
    "futex::Mutex>::lock_contended": 0b11,
    "futex::RwLock>::write_contended": 1 << 29,
    # The C library's own locks, such as those of the allocator's arenas.
    "__lll_lock_wait_private": 0b11,
}
Work = Callable[[], object]


@dataclass(frozen=True)
class Lock:
    pid: int
    address: int
    held_bits: int


@dataclass(frozen=True)
class Code:
    """A process's mapping of a program or library."""

    pid: int
    addresses: range
    file: str
    # Where the file starts, which addr2line calls 0.
    base: int


def code_of_servers() -> Iterator[Code]:
    for process in Path("/proc").glob("[0-9]*"):
        with contextlib.suppress(OSError):
            if (process / "exe").resolve().name != "efc":
                continue
            bases: dict[str, int] = {}
            for start, end, mode, file in re.findall(r"(\w+)-(\w+) (\S+) .* (/\S+)\n", (process / "maps").read_text()):
                base = bases.setdefault(file, int(start, 16))
                if "x" in mode:
                    yield Code(int(process.name), range(int(start, 16), int(end, 16)), file, base)


def slow_paths(file: str, table: str) -> Iterator[tuple[str, int]]:
    """Yields where to put a probe, and the bits of that kind of lock."""
    segment = next(line for line in shell(f"readelf -Wl {file}").splitlines() if " R E " in line).split()
    shift = int(segment[2], 16) - int(segment[1], 16)
    for line in shell(f"nm --demangle --defined-only {table} {file} | grep -E 'slow|contended|lll'").splitlines():
        for name, bits in HELD_BITS.items():
            if line.split("@")[0].endswith(name):
                yield f"{file}:{int(line.split()[0], 16) - shift:#x}", bits


@contextlib.contextmanager
def probes(program: str) -> Iterator[None]:
    """Defines the probes, switched off. They belong to the whole machine, so namespaces do not remove them."""
    library = shell(f"ldd {program} | grep -o '/\\S*libc\\.so\\S*'")
    places = dict([*slow_paths(program, ""), *slow_paths(library, "--dynamic")])
    shell(f"mkdir {TRACING} && mount -t tracefs none {TRACING} && mkdir -p {INSTANCE}")
    with contextlib.ExitStack() as stack:
        for number, (place, bits) in enumerate(places.items()):
            name = f"efc_locks/held_{bits}_{number}"
            # Opening the file without O_APPEND would remove the probes of others.
            shell(f"echo 'p:{name} {place} lock=%di caller=$stack0' >>{TRACING}/uprobe_events")
            stack.callback(shell, f"echo -:{name} >>{TRACING}/uprobe_events")
        stack.callback(INSTANCE.rmdir)
        yield


def repeat(seconds: float, work: Work) -> None:
    """Runs `work` with empty kernel caches, until it has taken that long."""
    while seconds > 0:
        drop_caches()
        begun = time.monotonic()
        work()
        seconds -= time.monotonic() - begun


def find_contended(work: Work) -> Counter[tuple[Lock, Code, int]]:
    """Counts how often each caller has found each lock taken."""
    switch = INSTANCE / "events/efc_locks/enable"
    (INSTANCE / "trace").write_text("")
    switch.write_text("1")
    repeat(SEARCH_S, work)
    switch.write_text("0")
    all_code = list(code_of_servers())
    found: Counter[tuple[Lock, Code, int]] = Counter()
    for bits, lock, caller in re.findall(r"held_(\d+)_.* lock=(\w+) caller=(\w+)", (INSTANCE / "trace").read_text()):
        # The trace has the process ids of another namespace, but each process has its code at other addresses.
        for code in all_code:
            if int(caller, 16) in code.addresses:
                found[Lock(code.pid, int(lock, 16), int(bits)), code, int(caller, 16)] += 1
    return found


def busy_seconds() -> float:
    user, nice, system, _, _, irq, softirq = map(int, Path("/proc/stat").read_text().split()[1:8])
    return (user + nice + system + irq + softirq) / os.sysconf("SC_CLK_TCK")


def sample(locks: list[Lock], work: Work) -> dict[Lock, float]:
    """Returns for how long each lock was held, as a share of the machine's CPU time."""
    held_seconds = dict.fromkeys(locks, 0.0)
    cpu_seconds = 0.0

    def watch() -> None:
        nonlocal cpu_seconds
        held: Counter[Lock] = Counter()
        samples = 0
        begun = time.monotonic()
        cpu_seconds -= busy_seconds() - time.thread_time()
        running = pool.submit(work)
        # An ordinary thread would mostly get to run when the others are waiting.
        os.sched_setscheduler(0, os.SCHED_FIFO | os.SCHED_RESET_ON_FORK, os.sched_param(1))
        while not running.done():
            time.sleep(random.uniform(0, 0.002))
            samples += 1
            for lock in random.sample(locks, len(locks)):
                word = os.pread(memory[lock.pid].fileno(), 4, lock.address)
                held[lock] += bool(int.from_bytes(word, "little") & lock.held_bits)
        running.result()
        cpu_seconds += busy_seconds() - time.thread_time()
        for lock in locks:
            held_seconds[lock] += held[lock] / samples * (time.monotonic() - begun)
        os.sched_setscheduler(0, os.SCHED_OTHER, os.sched_param(0))

    with ThreadPoolExecutor(1) as pool, contextlib.ExitStack() as stack:
        memory = {pid: stack.enter_context(open(f"/proc/{pid}/mem", "rb")) for pid in {lock.pid for lock in locks}}
        repeat(SAMPLE_S, watch)
    return {lock: seconds / cpu_seconds for lock, seconds in held_seconds.items()}


def describe(code: Code, caller: int) -> str:
    """Names the process, and the function that the compiler has inlined the call into."""
    function = shell(f"addr2line --demangle --functions --inlines --exe {code.file} {caller - code.base - 1:#x}")
    return f"{Path(f'/proc/{code.pid}/comm').read_text().strip():11} {function.splitlines()[-2][:110]}"


def measure(name: str, work: Work) -> bool:
    """Prints the busiest locks, and returns whether all are within the limit."""
    before = find_contended(work)
    waits: Counter[Lock] = Counter()
    for (lock, _, _), count in before.items():
        waits[lock] += count
    shares = sample([lock for lock, _ in waits.most_common(WATCHED_MAX)], work)
    # The memory of a lock that does not turn up again may have held other things in between.
    callers = {lock: (code, caller) for (lock, code, caller), _ in reversed(find_contended(work).most_common())}
    lasting = sorted((lock for lock in shares if lock in callers), key=shares.__getitem__, reverse=True)
    print(f"{name}: {len(lasting)} locks", flush=True)
    for place, lock in enumerate(lasting):
        if place < 3 or shares[lock] > SHARE_MAX:
            print(f"  {shares[lock]:6.1%} {describe(*callers[lock])}", flush=True)
    return bool(lasting) and shares[lasting[0]] <= SHARE_MAX


def main() -> None:
    argparse.ArgumentParser(prog="./run bench locks", description=__doc__).parse_args()
    isolate()
    run = Run(scale=0.1, rounds=1, tools=["efc", "efc-remote", "efc-strict"])
    prepare(run, None)
    verdicts = []
    with probes(os.path.realpath(shutil.which("efc") or "efc")):
        for name, count, size in (("Files of 8 KiB", 10_000, 8 << 10), ("Streams", READERS, 64 << 20)):
            with dataset(run, [f"data/{n // 1000}/{n}" for n in range(count)], size, False) as files:
                for tool in run.tools:
                    with mounted(run, tool, BUCKET) as root:
                        load(root, "read", 256, 300, files)
                        verdicts.append(measure(f"{name}, {tool}", partial(load, root, "read", READERS, 2, files)))
    raise SystemExit(0 if all(verdicts) else 1)


if __name__ == "__main__":
    main()
