"""Run whole programs on a cold mount of a distant MinIO, and count the round trips that they wait for.

Each job runs with no latency and with --rtt-ms. The difference in time, divided by the latency, is the
number of round trips. On an idle machine, it is good to about ten. Each job prints a digest, which must
equal that of a local disk. The run needs root, and uses namespaces of its own.
"""

import argparse
import json
import os
import random
import shutil
import socket
import subprocess
import sys
import time
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

from namespaces import isolate

PYTHON = f"{sys.executable} -c"
EPOCH = f"""{PYTHON} 'import os, random, sys, zlib
from concurrent.futures import ThreadPoolExecutor
files = sorted(os.path.join(d, n) for d, _, names in os.walk(sys.argv[1]) for n in names)
random.Random(1).shuffle(files)
print(sum(ThreadPoolExecutor(8).map(lambda path: zlib.crc32(open(path, "rb").read()), files)))'"""
# $M is the mount, and $D is a local copy of the data.
READING = {
    "flat": f"{EPOCH} $M/flat",
    "images": f"{EPOCH} $M/images",
    "walk": "cd $M/tree && find . -type f -printf '%s %p\\n' | sort | cksum",
    "import": f"PYTHONPATH=$M/env {sys.executable} -S -c 'import pandas; print(pandas.Series([1, 2]).sum())'",
    "model": f"""{PYTHON} 'import os, random, zlib
from safetensors import safe_open
model = safe_open(os.environ["M"] + "/model/model.safetensors", "np")
names = sorted(model.keys())
random.Random(1).shuffle(names)
print(sum(zlib.crc32(model.get_tensor(name).tobytes()[::4099]) for name in names))'""",
    "parquet": f"""{PYTHON} 'import os, pyarrow.compute as compute, pyarrow.dataset as dataset
table = dataset.dataset(os.environ["M"] + "/table").to_table(columns=["c3", "c11"])
print(compute.max(table["c3"]), compute.min(table["c11"]), len(table))'""",
    "shards": "cat $M/shards/* | cksum",
}
# The times of these include the unmount.
WRITING = {
    "untar": "mkdir $M/u && tar xf $D/src.tar --no-same-owner -C $M/u && find $M/u -type f | wc -l",
    "clone": "git clone -q --no-local $D/repo $M/g && git -C $M/g status --porcelain | wc -l",
    "remove": "rm -rf $M/doomed && ls $M | grep -c doomed; true",
}
JOBS = READING | WRITING
INPUTS = ["flat", "images", "tree", "env", "model", "table", "shards", "filler"]
# The size of the cache in MiB. The 640 MiB of an earlier job are read into a full one first.
CACHES = {"empty": 2048, "full": 512}

EFC = "efc mount s3://bkt {mount} -o endpoint={url},data_dir={cache}/efc,cache_memory={mib}MiB"
JUICEFS = "juicefs mount -d sqlite3://{work}/jfs.db {mount} --no-usage-report --no-bgjob --backup-meta 0"
JUICEFS += " --cache-dir {cache} --cache-size {mib} --log {cache}/log --bucket {url}/jfs"
RCLONE = "rclone mount :s3,provider=Minio,env_auth,endpoint=\\'{url}\\':bkt {mount} --daemon --read-only"
RCLONE += " --vfs-cache-mode full --cache-dir {cache} --vfs-cache-max-size {mib}M --use-server-modtime"
S3FS = "s3fs bkt {mount} -o url={url},use_path_request_style,use_cache={cache}"
LOCAL = "mount --bind {work}/local {mount}"
# The commands that mount each tool for reading and for writing. None skips those jobs.
TOOLS = {
    "efc": (EFC, EFC + ",rw"),
    "efc-rw": (EFC + ",rw", None),
    "efc-writeback": (None, EFC + ",rw,writeback"),
    "efc-replay": (EFC + ",replay={job}", None),
    "juicefs": (JUICEFS, JUICEFS),
    "rclone": (RCLONE, None),
    "s3fs": (S3FS, S3FS),
}
# Python does not find the package through s3fs 1.90.
SKIPPED = {("s3fs", "import")}
STORE, NEAR, FAR = (f"http://127.0.0.1:{port}" for port in (9000, 9001, 9002))
COUNTERS_PORT = 9003
KEY, SECRET = "benchkey", "benchsecret"
CACHE = Path("/dev/shm/cache")


def shell(command, check=True):
    done = subprocess.run(command, shell=True, text=True, capture_output=True)
    if check and done.returncode:
        sys.exit(f"`{command}` failed: {done.stderr.strip()}")
    return done.returncode == 0


def make_data(data):
    import numpy, pandas, pyarrow, pyarrow.parquet
    from safetensors.numpy import save_file

    def put(path, size):
        (data / path).parent.mkdir(parents=True, exist_ok=True)
        (data / path).write_bytes(os.urandom(size))

    for n in range(4800):
        put(f"images/{n // 40:05}/{n % 40}.jpg", random.randint(6000, 14000))
        put(f"flat/{n:05}.jpg", random.randint(6000, 14000))
    for n in range(400):
        put(f"tree/y{n // 100}/m{n // 10 % 10}/d{n % 10}/part", 100)
    for n in range(48):
        put(f"shards/{n:04}.tar", 8 << 20)
    for n in range(300):
        put(f"repo/d{n % 15}/f{n}.c", 3000)
    commit = "git init -q && git add . && git -c user.name=x -c user.email=x@x commit -qm x"
    shell(f"cd {data}/repo && tar cf ../src.tar . && {commit} && mkdir ../model ../table ../env")
    rng = numpy.random.default_rng(1)
    tensors = {f"layer.{n}": rng.integers(0, 255, 2 << 20, dtype=numpy.uint8) for n in range(192)}
    save_file(tensors, data / "model/model.safetensors")
    for n in range(16):
        table = pyarrow.table({f"c{column}": rng.random(120_000) for column in range(16)})
        pyarrow.parquet.write_table(table, data / f"table/{n}.parquet", row_group_size=30_000, use_dictionary=False)
    for package in Path(pandas.__file__).parents[1].iterdir():
        if package.name.split(".")[0] in ("numpy", "pandas", "dateutil", "pytz", "six"):
            shell(f"cp -r {package} {data}/env/")
    shell(f"find {data}/env -name tests -prune -exec rm -r {{}} +")


class Bench:
    def __init__(self, work, rtt_ms):
        import boto3

        self.work, self.data, self.mount, self.rtt_ms = work, work / "data", work / "mnt", rtt_ms
        os.environ.update(M=str(self.mount), D=str(self.data), PYTHONDONTWRITEBYTECODE="1")
        os.environ.update(AWS_ACCESS_KEY_ID=KEY, AWS_SECRET_ACCESS_KEY=SECRET, AWS_REGION="us-east-1")
        os.environ.update(AWSACCESSKEYID=KEY, AWSSECRETACCESSKEY=SECRET)
        os.environ.update(MINIO_ROOT_USER=KEY, MINIO_ROOT_PASSWORD=SECRET, MINIO_BROWSER="off", MINIO_UPDATE="off")
        shell("ip link set lo up && ip address add 10.0.0.1/32 dev lo")
        shell(f"mount -t tmpfs none /run && mount -t tmpfs none /dev/shm && mkdir -p {work}/mnt {work}/local")
        if not self.data.exists():
            shutil.rmtree(work / "partial", ignore_errors=True)
            make_data(work / "partial")
            (work / "partial").rename(self.data)
        shell("mkdir -p $D/filler && cd $D/filler && for n in $(seq 10); do [ -e $n ] || head -c 64M /dev/urandom >$n; done")
        log = open(work / "minio.log", "w")
        minio = subprocess.Popen(["minio", "server", "--address", "127.0.0.1:9000", work / "store"], stdout=log, stderr=log)
        subprocess.Popen(["efc-lag", "9001", "9000", "0"])
        subprocess.Popen(["efc-lag", "9002", "9000", str(rtt_ms), str(COUNTERS_PORT)])
        while not shell(f"curl -sf {STORE}/minio/health/cluster", check=False):
            if minio.poll() is not None:
                sys.exit(f"MinIO has stopped; see {log.name}")
            time.sleep(0.3)
        self.bucket = boto3.resource("s3", endpoint_url=STORE).Bucket("bkt")
        if not self.bucket.creation_date:
            self.bucket.create()

    def fill(self, command, inputs):
        """Gives a tool's store the input directories, and undoes what earlier jobs have written."""
        if command in (LOCAL, JUICEFS):
            if command == JUICEFS and not (self.work / "jfs.db").exists():
                store = f"--storage minio --bucket {STORE}/jfs --access-key {KEY} --secret-key {SECRET}"
                shell(f"juicefs format {store} --trash-days 0 sqlite3://{self.work}/jfs.db jfs")
            self.attach(command, STORE)
            shell("cd $M && rm -rf u g doomed && mkdir doomed && tar xf $D/src.tar -C doomed")
            shell(f"cd $M && for d in {' '.join(inputs)}; do [ -d $d ] || cp -r $D/$d .; done")
            return self.detach()
        for prefix in ("u/", "g/"):
            self.bucket.objects.filter(Prefix=prefix).delete()
        files = {str(p.relative_to(self.data)): p for d in inputs for p in (self.data / d).rglob("*") if p.is_file()}
        files |= {f"doomed/{p.relative_to(self.data / 'repo')}": p for p in (self.data / "repo").glob("d*/*")}
        missing = files.keys() - {o.key for o in self.bucket.objects.filter(Prefix="" if inputs else "doomed/")}
        upload = self.bucket.meta.client.upload_file
        list(ThreadPoolExecutor(4).map(lambda key: upload(str(files[key]), "bkt", key), missing))

    def attach(self, command, url, job="", cache="empty"):
        shutil.rmtree(CACHE, ignore_errors=True)
        CACHE.mkdir()
        command = command.format(mount=self.mount, cache=CACHE, work=self.work, url=url, job=job, mib=CACHES[cache])
        # A daemon would keep a pipe open.
        with open(self.work / "mount.log", "w") as log:
            if subprocess.call(command, shell=True, stdout=log, stderr=log):
                sys.exit(f"`{command}` failed; see {log.name}")
        if cache == "full":
            shell("cat $M/filler/* >/dev/null")

    def detach(self):
        shell("efc umount $M || umount $M || umount -l $M")

    def run(self, command, job, url, cache="empty"):
        """Returns the seconds that a job takes on a new mount, its digest, and the growth of the relay's counters."""

        def counters():
            return json.loads(socket.create_connection(("127.0.0.1", COUNTERS_PORT)).makefile().readline())

        if job in WRITING:
            self.fill(command, [])
        self.attach(command, url, job, cache)
        before, begun = counters(), time.monotonic()
        done = subprocess.run(["timeout", "-s", "KILL", "300", "sh", "-c", JOBS[job]], text=True, capture_output=True)
        ended = time.monotonic()
        self.detach()
        seconds = (time.monotonic() if job in WRITING else ended) - begun
        time.sleep(0.5)
        used = {name: count - before.get(name, 0) for name, count in counters().items()}
        return seconds, done.stdout.strip() if done.returncode == 0 else f"failed: {done.stderr.strip()[-200:]}", used

    def measure(self, command, job, cache):
        expected = self.run(LOCAL, job, NEAR)[1]
        if "replay=" in command:
            self.run(command.replace("replay=", "record="), job, NEAR)
        near, first, _ = self.run(command, job, NEAR, cache)
        far, second, used = self.run(command, job, FAR, cache)
        if expected.startswith("failed") or {first, second} != {expected}:
            sys.exit(f"{job} printed `{first}` and `{second}`, and `{expected}` on a local disk")
        requests = {name: count for name, count in used.items() if count and name.isupper()}
        trips = round((far - near) * 1000 / self.rtt_ms)
        return {"near_s": near, "far_s": far, "trips": trips, "mib": used.get("down", 0) >> 20, "requests": requests}


def names_of(table):
    def parse(text):
        if unknown := set(text.split(",")) - set(table):
            raise argparse.ArgumentTypeError(f"{', '.join(unknown)}: choose from {', '.join(table)}")
        return text.split(",")

    return parse


def main():
    parser = argparse.ArgumentParser(prog="./run bench jobs", description=__doc__)
    parser.add_argument("--tools", type=names_of(TOOLS), default=list(TOOLS)[:-1], help=f"some of {','.join(TOOLS)} (default: all but s3fs, which is too slow at 100 ms)")
    parser.add_argument("--jobs", type=names_of(JOBS), default=list(JOBS), help=f"some of {','.join(JOBS)}")
    parser.add_argument("--caches", type=names_of(CACHES), default=list(CACHES), help="empty, full or both, for the jobs that read")
    parser.add_argument("--rtt-ms", type=int, default=100, help="the store's latency (default 100)")
    parser.add_argument("--dir", type=Path, default=Path("/var/tmp/efc-jobs"), help="keeps 6 GiB for the next run")
    parser.add_argument("--json", type=Path, help="also write the results to this file")
    args = parser.parse_args()
    isolate()
    load, bench, results = os.getloadavg()[0], Bench(args.dir.resolve(), args.rtt_ms), []
    programs = sorted({tool.split("-")[0] for tool in args.tools})
    versions = [subprocess.getoutput(f"{program} --version").splitlines()[0] for program in programs]
    run = {"cores": os.cpu_count(), "start_load": load, "versions": versions, "rtt_ms": args.rtt_ms, "results": results}
    bench.fill(LOCAL, INPUTS)
    print(f"{'job':8}{'tool':14}{'cache':6}{'0 ms':>7}{f'{args.rtt_ms} ms':>7}{'trips':>7}{'MiB':>6}  requests")
    for tool in args.tools:
        bench.fill(TOOLS[tool][0], INPUTS)
        for job, cache in ((job, cache) for job in args.jobs for cache in (args.caches if job in READING else ["empty"])):
            if (command := TOOLS[tool][job in WRITING]) and (tool, job) not in SKIPPED:
                r = {"job": job, "tool": tool, "cache": cache} | bench.measure(command, job, cache)
                requests = " ".join(f"{name}={count}" for name, count in r["requests"].items())
                print(f"{job:8}{tool:14}{cache:6}{r['near_s']:7.1f}{r['far_s']:7.1f}{r['trips']:7}{r['mib']:6}  {requests}", flush=True)
                results.append(r)
                if args.json:
                    args.json.write_text(json.dumps(run, indent=1) + "\n")


if __name__ == "__main__":
    main()
