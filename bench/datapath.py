"""Measure what a read of cached data costs, beside a local file and a minimal FUSE server.

`rows` compares CPU times, so use an idle machine. `loaders` times the Run:ai streamer and transformers beside a
local disk and JuiceFS. The run needs root, and uses namespaces of its own. It exits with 1 if a row has a gap.
"""

import argparse
import contextlib
import json
import mmap
import os
import subprocess
import sys
import tempfile
import time
from pathlib import Path

from namespaces import isolate

MASTER = "10.0.0.1:7480"
# The chart's worker, and the options for serving a model.
CHART = "--unix /run/worker.sock --cache-memory 1GiB:/dev/shm/efc --cache-dir {disk}:10GiB"
MODEL = "ro,consistency=immutable"
LOADERS = {
    "Run:ai streamer": """from runai_model_streamer import SafetensorsStreamer
def load(path):
    with SafetensorsStreamer() as streamer:
        streamer.stream_file(path + "/model.safetensors")
        return [tensor.clone() for _, tensor in streamer.get_tensors()]""",
    "transformers": """from transformers import GPT2LMHeadModel
def load(path):
    return [tensor.clone() for tensor in GPT2LMHeadModel.from_pretrained(path).state_dict().values()]""",
}
TIMED = """
import sys, time
begun = time.monotonic()
tensors = load(sys.argv[1])
print(time.monotonic() - begun, round(sum(sorted(tensor.double().sum().item() for tensor in tensors))))"""


def shell(command):
    done = subprocess.run(command, shell=True, text=True, capture_output=True)
    if done.returncode:
        sys.exit(f"`{command}` failed: {done.stderr.strip()}")
    return done.stdout.strip()


@contextlib.contextmanager
def server(command):
    """Runs a server that prints a line when it is ready."""
    process = subprocess.Popen(command.split(), stdout=subprocess.PIPE, stderr=subprocess.DEVNULL)
    process.stdout.readline()
    yield
    process.kill()
    process.wait()


@contextlib.contextmanager
def mounted(options, worker=CHART, points=("m",), store="http://127.0.0.1:9000", disk="/run/disk"):
    """Mounts the bucket in a new cluster. Like the chart's, its worker has no capabilities."""
    shell(f"rm -rf state {disk} /dev/shm/efc")
    master = f"efc master --node-id 1 --data-dir state --listen {MASTER} --pki master"
    worker = f"efc worker --master {MASTER} --listen 10.0.0.1:7100 --pki worker {worker.format(disk=disk)}"
    with server(master), server(f"setpriv --bounding-set=-all --inh-caps=-all {worker}"):
        for point in points:
            shell(f"mkdir -p {point} && efc mount s3://data {point} -o endpoint={store},master={MASTER},pki=/run/client,{options}")
        yield
        for point in points:
            shell(f"efc umount {point}")


def await_passthrough(file):
    while "is passed through" not in shell(f"efc why {file}"):
        time.sleep(0.5)


def cost(work, where, path="s3/data"):
    ours = [p.parent.name for p in Path("/proc").glob("[0-9]*/exe") if p.resolve().name == "efc" and where == "mount"]
    return float(shell(f"./floor {work} {where} {path} {' '.join(ours)}"))


def sets_of_pages(points):
    def used():
        return int(next(line for line in open("/proc/self/smaps_rollup") if line.startswith("Pss:")).split()[1]) << 10

    with contextlib.ExitStack() as stack:
        files = [stack.enter_context(open(f"{point}/large")) for point in points]
        maps = [stack.enter_context(mmap.mmap(f.fileno(), 0, mmap.MAP_PRIVATE, mmap.PROT_READ)) for f in files]
        before = used()
        sum(len(m[::4096]) for m in maps)
        return (used() - before) / len(maps[0])


def rows():
    """Yields each row's name, EFC's figure, the floor's, and the limit of their ratio. A negative limit is a minimum."""
    shell(f"cc -O2 {Path(__file__).parent}/floor.c -o floor && mkdir -p s3/data && ./floor make s3/data")

    def beside(floor, name, work, limit):
        return name, cost(work, "mount", "m"), cost(work, floor), limit

    def iops(depth):
        with mounted("ro,prefetch=off"):
            job = "--name=a --readonly --filename=m/large --rw=randread --bs=64k --direct=1 --ioengine=libaio --number_ios=128"
            return float(shell(f"fio {job} --iodepth={depth} --minimal").split(";")[7])

    with server("efc-s3ro --port 9000 --latency-ms 100 s3"):
        yield "Cold direct reads a second at depth 32, beside depth 1", iops(32), iops(1), -12
    with server("efc-s3ro --port 9000 s3"):
        with mounted("ro"):
            yield beside("floor", "The chart's worker: a stream, in s/GiB", "stream", 1.2)
            yield beside("floor", "The chart's worker: a small file, in us", "small", 2.5)
        with mounted("ro", "--unix /run/worker.sock --cache-memory 0 --cache-dir {disk}:10GiB"):
            yield beside("floor", "The disk tier: a stream, in s/GiB", "stream", 1.4)
        with mounted("rw"):
            yield beside("floor", "A strict mount: a small file in the page cache, in us", "again", 1.5)
            yield beside("floor", "The same, beside a server whose names are all cached", "named", 1.5)
        with mounted(MODEL, points=("m", "m2", "m3")):
            shell("cat m/large >/dev/null")
            await_passthrough("m/large")
            yield beside("local", "A cached model: a stream, in s/GiB, beside a local file", "stream", 2)
            yield beside("local", "A cached model: a mapping, in s/GiB, beside a local file", "map", 3)
            yield "Sets of pages when three mounts map one model", sets_of_pages(["m", "m2", "m3"]), 1, 1.1


def loaders(python, work):
    """Yields each loader and tool with the seconds of a cold load, one from the disk, and one from memory."""
    model = "from transformers import *; GPT2LMHeadModel(GPT2Config()).save_pretrained('local/model')"
    shell(f'cd {work} && {python} -c "{model}"')
    log = open(work / "minio.log", "w")
    subprocess.Popen(["minio", "server", "--address", "127.0.0.1:9001", work / "store"], stdout=log, stderr=log)
    subprocess.Popen(["efc-lag", "9002", "9001", "20"])
    shell("curl -sf --retry 60 --retry-delay 1 --retry-all-errors 127.0.0.1:9001/minio/health/cluster")
    shell(f"rclone copy {work}/local :s3,provider=Minio,env_auth,endpoint=\\'http://127.0.0.1:9001\\':data")
    keys = "--access-key $AWS_ACCESS_KEY_ID --secret-key $AWS_SECRET_ACCESS_KEY"
    shell(f"juicefs format --storage minio --bucket http://127.0.0.1:9002/jfs {keys} sqlite3://{work}/jfs.db jfs")

    @contextlib.contextmanager
    def juicefs():
        shell(f"rm -rf {work}/cache; juicefs mount -d sqlite3://{work}/jfs.db m --no-usage-report --cache-dir {work}/cache >/dev/null 2>&1")
        yield
        shell("umount m")

    @contextlib.contextmanager
    def local():
        shell(f"mkdir -p m && mount --bind {work}/local m")
        yield
        shell("umount m")

    def efc(options):
        return lambda: mounted(options, store="http://127.0.0.1:9002", disk=work / "disk")

    def load(code, is_dropped):
        if is_dropped:
            shell("sync")
            caches = [path for top in ("local", "cache", "disk") for path in (work / top).rglob("*") if path.is_file()]
            for path in [*caches, "m/model/model.safetensors"]:
                with open(path) as file:
                    os.posix_fadvise(file.fileno(), 0, 0, os.POSIX_FADV_DONTNEED)
        seconds, digest = subprocess.check_output([python, "-c", code + TIMED, "m/model"], text=True).split()[-2:]
        if digests.setdefault(code, digest) != digest:
            sys.exit("a loader has got wrong weights")
        return round(float(seconds), 2)

    digests = {}
    with juicefs():
        shell(f"cp -r {work}/local/model m/")
    tools = {"Local disk": local, "EFC": efc(MODEL), "EFC, passthrough=off": efc(MODEL + ",passthrough=off"), "JuiceFS": juicefs}
    for loader, code in LOADERS.items():
        for tool, mount in tools.items():
            with mount():
                cold = load(code, True)
                if tool == "EFC":
                    await_passthrough("m/model/model.safetensors")
                yield loader, tool, cold, load(code, True), load(code, False)


def main():
    parser = argparse.ArgumentParser(prog="./run bench datapath", description=__doc__)
    parser.add_argument("part", nargs="?", choices=["rows", "loaders"], default="rows")
    parser.add_argument("--json", type=os.path.abspath, help="also write the results to this file")
    args = parser.parse_args()
    isolate()
    os.environ.update(AWS_ACCESS_KEY_ID="benchkey", AWS_SECRET_ACCESS_KEY="benchsecret", AWS_REGION="us-east-1")
    os.environ.update(MINIO_ROOT_USER="benchkey", MINIO_ROOT_PASSWORD="benchsecret", MINIO_BROWSER="off")
    os.environ.update(HF_HUB_OFFLINE="1", HF_HUB_DISABLE_PROGRESS_BARS="1")
    shell("ip link set lo up && ip address add 10.0.0.1/32 dev lo && mount -t tmpfs none /dev/shm")
    shell("mount -t tmpfs -o huge=within_size none /run")
    os.chdir("/run")
    shell("efc pki init ca && for role in master worker client; do efc pki issue $role n --authority ca --to $role; done")
    results, gaps = [], 0
    if args.part == "rows":
        print(f"{'':58} {'EFC':>8} {'Floor':>8} {'Ratio':>6} {'Limit':>6}")
        for name, ours, floor, limit in rows():
            is_gap = ours / floor < -limit if limit < 0 else ours / floor > limit
            print(f"{name:58} {ours:8.3g} {floor:8.3g} {ours / floor:6.1f} {abs(limit):6} {'GAP' * is_gap}", flush=True)
            results, gaps = [*results, {"row": name, "efc": ours, "floor": floor, "limit": abs(limit)}], gaps + is_gap
    else:
        print(f"{'Seconds':40} {'Cold':>6} {'Disk':>6} {'Memory':>6}")
        for loader, tool, cold, disk, memory in loaders(os.environ["LOADER_PYTHON"], Path(tempfile.gettempdir())):
            print(f"{loader:16} {tool:23} {cold:6} {disk:6} {memory:6}", flush=True)
            results.append({"loader": loader, "tool": tool, "cold_s": cold, "disk_s": disk, "memory_s": memory})
    if args.json:
        machine = {"cores": os.cpu_count(), "kernel": os.uname().release, "time_unix_s": int(time.time())}
        Path(args.json).write_text(json.dumps({"machine": machine, "results": results}, indent=2) + "\n")
    sys.exit(gaps > 0)


if __name__ == "__main__":
    main()
