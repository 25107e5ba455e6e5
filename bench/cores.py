"""Time plain reads and writes beside JuiceFS and tmpfs, with one thread and with one for each core.

The bucket is 20 ms away and the NAS 1 ms. All caches are in memory, and hold the data. Use an idle machine. The run
needs root, and uses namespaces of its own.
"""

import argparse
import contextlib
import json
import os
import random
import shutil
import subprocess
import time
from collections.abc import Callable, Iterable, Iterator
from dataclasses import dataclass
from functools import partial
from pathlib import Path
from statistics import median
from urllib.parse import urlsplit

from datapath import MASTER, server, shell
from namespaces import isolate

GIB = 1 << 30
CORES = len(os.sched_getaffinity(0))
DATA = Path("/run/s3/data")
MOUNT = Path("/run/m")
REDIS = "redis://127.0.0.1:6379"
SERVERS = {"efc", "juicefs", "redis-check-rdb", "redis-server"}
TOOLS = ["tmpfs", "efc", "efc-remote", "juicefs"]
# The source, and its options for EFC and for JuiceFS.
Store = tuple[str, str, str]
BUCKET = (
    "s3://data",
    "endpoint=http://127.0.0.1:9000,secret=anonymous",
    f"--read-only --storage s3 --bucket http://127.0.0.1:9000/juicefs {REDIS}/1",
)
WRITABLE = ("s3://efc", "rw,endpoint=http://127.0.0.1:9002,payload_hash=false", f"{REDIS}/2")


@dataclass(frozen=True)
class Row:
    name: str
    tool: str
    unit: str
    rate: float
    # The file system's CPU time, in seconds for each GiB or else in microseconds for each item.
    cpu: float


@dataclass(frozen=True)
class Run:
    scale: float
    rounds: int
    tools: list[str]

    def turns(self, tools: list[str]) -> Iterator[str]:
        """Yields each of those tools that the run has once for each round, which another one begins."""
        chosen = [tool for tool in self.tools if tool.removeprefix("old-") in tools]
        for number in range(self.rounds):
            yield from chosen[number:] + chosen[:number]


def cpu_seconds() -> float:
    ticks = 0
    for process in Path("/proc").glob("[0-9]*"):
        with contextlib.suppress(OSError):
            if (process / "exe").resolve().name in SERVERS:
                ticks += sum(map(int, (process / "stat").read_text().rsplit(")", 1)[1].split()[11:13]))
    return ticks / os.sysconf("SC_CLK_TCK")


def load(root: Path, work: str, threads: int, seconds: int, paths: Iterable[str], sizes: str = "") -> list[float]:
    Path("/run/list").write_text("".join(f"{path}\n" for path in paths))
    printed = shell(f"cd {root} && /run/load {work} {threads} {seconds} /run/list {sizes}")
    return [float(word) for word in printed.split()]


def row(name: str, tool: str, unit: str, work: Callable[[], list[float]]) -> Row:
    before = cpu_seconds()
    seconds, items, size = work()
    spent = cpu_seconds() - before
    if unit == "GiB":
        return Row(name, tool, unit, size / GIB / seconds, spent * GIB / size)
    return Row(name, tool, unit, items / seconds, spent * 1e6 / items)


def drop_caches() -> None:
    Path("/proc/sys/vm/drop_caches").write_text("3")


@contextlib.contextmanager
def dataset(run: Run, paths: list[str], size: int, is_imported: bool) -> Iterator[list[str]]:
    """Writes the files, and yields their paths in a random order."""
    for parent in {Path(path).parent for path in paths}:
        (DATA / parent).mkdir(parents=True, exist_ok=True)
    load(DATA, "write", CORES, 600, paths, f"{size} {1 << 20}")
    top = paths[0].split("/")[0]
    if is_imported and "juicefs" in run.tools:
        shell(f"juicefs mount -d --no-usage-report --backup-meta 0 --cache-size 0 {REDIS}/1 {MOUNT} >/dev/null 2>&1")
        shell(f"juicefs sync -q -p 32 {DATA}/{top}/ {MOUNT}/{top}/ && umount {MOUNT}")
    # This server reads its directory only when it starts.
    with server("efc-s3ro --port 9000 --latency-ms 20 s3"):
        yield random.Random(1).sample(paths, len(paths))
    shutil.rmtree(DATA / top)


@contextlib.contextmanager
def mounted(run: Run, tool: str, store: Store) -> Iterator[Path]:
    """Yields the top of the data, on a new mount with an empty cache."""
    source, options, of_juicefs = store
    efc = "/run/old/efc" if tool.startswith("old-") else "efc"
    cache = f"{int(24 * run.scale + 1)}GiB"
    with contextlib.ExitStack() as stack:
        if tool == "tmpfs":
            yield DATA
            return
        stack.callback(shutil.rmtree, "/run/cache", ignore_errors=True)
        if tool == "juicefs":
            flags = "--no-bgjob --no-usage-report --cache-dir /run/cache"
            shell(f"juicefs mount -d {flags} {of_juicefs} {MOUNT} >/dev/null 2>&1")
        elif tool.endswith("efc"):
            shell(f"{efc} mount {source} {MOUNT} -o {options},data_dir=/run/cache,cache_memory={cache}")
        else:
            master = f"{efc} master --node-id 1 --data-dir /run/cache --listen {MASTER} --pki master"
            worker = f"{efc} worker --master {MASTER} --listen 10.0.0.1:7100 --pki worker --cache-memory {cache}"
            stack.enter_context(server(master))
            if tool.endswith("remote"):
                stack.enter_context(server(f"unshare --uts sh /run/elsewhere {worker}"))
            else:
                stack.enter_context(server(f"{worker} --unix /run/worker.sock"))
                options += ",rw"
            shell(f"{efc} mount {source} {MOUNT} -o {options},master={MASTER},pki=/run/client")
        yield MOUNT
        shell(f"{'juicefs' if tool == 'juicefs' else efc} umount {MOUNT}")


def streams_of(tool: str, root: Path, files: list[str]) -> Iterator[Row]:
    yield row("Cold stream, 1 reader", tool, "GiB", lambda: load(root, "read", 1, 10, files[:4]))
    yield row("Cold streams, 12 readers", tool, "GiB", lambda: load(root, "read", 12, 10, files[4:]))
    drop_caches()
    load(root, "read", 8, 60, files)
    for threads in sorted({1, CORES}):
        drop_caches()
        yield row(f"Warm streams, {threads}", tool, "GiB", partial(load, root, "read", threads, 2, files))
    drop_caches()
    yield row(f"Warm random pages, {CORES}", tool, "reads", lambda: load(root, "random", CORES, 1, files))


def epochs_of(name: str, tool: str, root: Path, files: list[str]) -> Iterator[Row]:
    yield row(f"Cold {name}, {CORES}", tool, "files", lambda: load(root, "read", CORES, 5, files))
    load(root, "read", 256, 300, files)
    for threads in sorted({1, CORES}):
        drop_caches()
        yield row(f"Warm {name}, {threads}", tool, "files", partial(load, root, "read", threads, 2, files))
    load(root, "read", 4 * CORES, 300, files)
    yield row(f"Hot {name}, {CORES}", tool, "files", lambda: load(root, "read", CORES, 2, files))


def writes_of(tool: str, root: Path, size: int) -> Iterator[Row]:
    def write(threads: int, seconds: int, count: int, sizes: str) -> Callable[[], list[float]]:
        return lambda: load(top, "write", threads, seconds, (f"{threads}-{sizes}-{n}" for n in range(count)), sizes)

    top = root / f"run-{time.monotonic_ns()}"
    top.mkdir()
    (top / "first").write_text("The first write of a mount may probe the store.")
    yield row("Writing 1 file", tool, "GiB", write(1, 20, 1, f"{4 * size} {1 << 20}"))
    yield row("Writing 8 files", tool, "GiB", write(8, 20, 8, f"{size} {1 << 20}"))
    yield row("Writing in calls of 8 KiB", tool, "GiB", write(1, 20, 1, f"{2 * size} 8192"))
    yield row("Creating files of 16 KiB, 64", tool, "files", write(64, 3, 50_000, "16384 16384"))
    for file in top.iterdir():
        if "16384 16384" not in file.name and file.name != "first":
            file.unlink()


def stream(run: Run) -> Iterator[Row]:
    with dataset(run, [f"large/{n}" for n in range(16)], int(GIB * run.scale) >> 12 << 12, True) as files:
        for tool in run.turns(TOOLS):
            with mounted(run, tool, BUCKET) as root:
                yield from streams_of(tool, root, files)


def small(run: Run) -> Iterator[Row]:
    paths = [f"small/{n // 1000}/{n}.jpg" for n in range(int(60_000 * run.scale))]
    with dataset(run, paths, 112 << 10, True) as files:
        for tool in run.turns(TOOLS):
            with mounted(run, tool, BUCKET) as root:
                yield from epochs_of("files of 112 KiB", tool, root, files)


def faces(run: Run) -> Iterator[Row]:
    paths = [f"faces/{n // 45}/{n % 45}.jpg" for n in range(int(200_000 * run.scale))]
    ganesha = subprocess.Popen(["efc-serve", "ganesha", DATA], stdout=subprocess.PIPE, text=True)
    assert ganesha.stdout
    nas = dict(line.strip().split("=", 1) for line in iter(ganesha.stdout.readline, "ready=1\n"))
    url = urlsplit(nas["url"])
    subprocess.Popen(["efc-lag", "13049", str(url.port), "1"])
    # `acregmin` makes the mount treat these new files as it would treat an old dataset.
    store = (f"nfs://127.0.0.1{url.path}", "vers=4.1,nfs_port=13049,acregmin=60", "")
    with dataset(run, paths, 8000, False) as files:
        for tool in run.turns(["tmpfs", "efc", "efc-remote", "efc-strict"]):
            with mounted(run, tool, store) as root:
                yield from epochs_of("files of 8 KB on a NAS", tool, root, files)
    ganesha.terminate()


def writes(run: Run) -> Iterator[Row]:
    shell("mkdir -p minio/efc minio/juicefs")
    subprocess.Popen(["minio", "server", "--quiet", "--address", "127.0.0.1:9001", "minio"], stderr=subprocess.DEVNULL)
    subprocess.Popen(["efc-lag", "9002", "9001", "20", "--upload-mb", "10000"])
    shell("curl -sf --retry 60 --retry-delay 1 --retry-all-errors 127.0.0.1:9001/minio/health/cluster")
    if "juicefs" in run.tools:
        bucket = "--storage minio --bucket http://127.0.0.1:9002/juicefs"
        shell(f"juicefs format --no-update --trash-days 0 {bucket} {REDIS}/2 written")
    for tool in run.turns(["tmpfs", "efc", "juicefs"]):
        with mounted(run, tool, WRITABLE) as root:
            yield from writes_of(tool, root, int(GIB * run.scale))


PARTS = {part.__name__: part for part in (stream, small, faces, writes)}


def prepare(run: Run, previous: str | None) -> None:
    for name in ("AWS_ACCESS_KEY_ID", "ACCESS_KEY", "MINIO_ROOT_USER"):
        os.environ[name] = "benchkey"
    for name in ("AWS_SECRET_ACCESS_KEY", "SECRET_KEY", "MINIO_ROOT_PASSWORD"):
        os.environ[name] = "benchsecret"
    os.environ.update(AWS_REGION="us-east-1", MINIO_UPDATE="off", MINIO_BROWSER="off")
    shell("ip link set lo up && ip address add 10.0.0.1/32 dev lo")
    shell("mount -t tmpfs -o size=90%,nr_inodes=0 none /run && mount -t tmpfs none $TMPDIR")
    os.chdir("/run")
    shell(f"mkdir -p {DATA} {MOUNT} s3/juicefs old && cc -O2 -pthread {Path(__file__).parent}/load.c -o load")
    shell("efc pki init ca")
    for role in ("master", "worker", "client"):
        shell(f"efc pki issue {role} n --authority ca --to {role}")
    Path("elsewhere").write_text('hostname elsewhere && exec "$@"')
    if previous:
        shutil.copy(previous, "old/efc")
    if "juicefs" in run.tools:
        subprocess.Popen(["redis-server", "--bind", "127.0.0.1", "--save", ""], stdout=subprocess.DEVNULL)
        shell(f"juicefs format --no-update --trash-days 0 --storage file --bucket /run/s3/juicefs/ {REDIS}/1 read")


def report(rows: list[Row]) -> list[dict[str, object]]:
    """Prints and returns the medians."""
    results: list[dict[str, object]] = []
    for name in dict.fromkeys(row.name for row in rows):
        for tool in sorted({row.tool for row in rows if row.name == name}):
            rounds = [row for row in rows if (row.name, row.tool) == (name, tool)]
            rates = [float(f"{row.rate:.4g}") for row in rounds]
            cpu = round(median(row.cpu for row in rounds), 2)
            unit = rounds[0].unit
            rate = f"{median(rates):,.2f}" if unit == "GiB" else f"{median(rates):,.0f}"
            print(f"{name:34} {tool:15} {rate:>10} {unit + '/s':8} {cpu:8.2f} {'s/GiB' if unit == 'GiB' else 'us'}")
            results.append({"row": name, "tool": tool, "unit": unit, "rates": rates, "cpu": cpu})
    return results


def main() -> None:
    known = [*TOOLS, "efc-strict"]
    parser = argparse.ArgumentParser(prog="./run bench cores", description=__doc__)
    parser.add_argument("parts", nargs="*", metavar="PART", help=f"any of {', '.join(PARTS)} (default: all)")
    parser.add_argument("--scale", type=float, default=0.05, help="1 takes about 90 GiB of memory (default: 0.05)")
    parser.add_argument("--rounds", type=int, default=3, help="the median of these counts (default: 3)")
    parser.add_argument("--tools", default=",".join(known), help="(default: %(default)s)")
    parser.add_argument("--previous", type=os.path.abspath, metavar="EFC", help="also measure this program, as `old-`")
    parser.add_argument("--json", type=os.path.abspath, help="also write the results to this file")
    args = parser.parse_args()
    tools = args.tools.split(",")
    if unknown := [part for part in args.parts if part not in PARTS] + [tool for tool in tools if tool not in known]:
        parser.error(f"there is no part or tool `{unknown[0]}`")
    if args.rounds < 1 or not 0.001 <= args.scale <= 10:
        parser.error("--rounds must be at least 1, and --scale from 0.001 to 10")
    isolate()
    old = [f"old-{tool}" for tool in tools if args.previous and tool.startswith("efc")]
    run = Run(args.scale, args.rounds, tools + old)
    prepare(run, args.previous)
    results = []
    with server(f"efc-ballast {int(90 * run.scale + 2)}"):
        for part in args.parts or PARTS:
            results += report(list(PARTS[part](run)))
    if args.json:
        machine = json.dumps({"cores": CORES, "kernel": os.uname().release, "time_unix_s": int(time.time())})
        lines = ",\n".join(json.dumps(result) for result in results)
        Path(args.json).write_text(f'{{"machine": {machine}, "scale": {run.scale}, "results": [\n{lines}\n]}}\n')


if __name__ == "__main__":
    main()
