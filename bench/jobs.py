"""Run whole programs on a cold mount of a distant MinIO, and count the round trips that they wait for.

Each job runs with no latency and with --rtt-ms. The difference in time, divided by the latency, is the
number of round trips. On an idle machine, it is good to about ten. Each job prints a digest, which must
equal that of a local disk, and so must the files that it writes. The tools take turns at each job. The
run needs root, and uses namespaces of its own.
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

from chart import summary
from namespaces import isolate

PYTHON = f"{sys.executable} -c"
EPOCH = f"""{PYTHON} 'import os, random, sys, zlib
from concurrent.futures import ThreadPoolExecutor
files = sorted(os.path.join(d, n) for d, _, names in os.walk(sys.argv[1]) for n in names)
random.Random(1).shuffle(files)
print(sum(ThreadPoolExecutor(8).map(lambda path: zlib.crc32(open(path, "rb").read()), files)))'"""
MODEL = f"""{PYTHON} 'import os, random, zlib
from safetensors import safe_open
model = safe_open(os.environ["M"] + "/model/model.safetensors", "np")
names = sorted(model.keys())
random.Random(1).shuffle(names)
print(sum(zlib.crc32(model.get_tensor(name).tobytes()[::4099]) for name in names))'"""
# $M is the mount, and $D is a local copy of the data.
READING = {
    "flat": f"{EPOCH} $M/flat",
    "images": f"{EPOCH} $M/images",
    "walk": "cd $M/tree && find . -type f -printf '%s %p\\n' | sort | cksum",
    "import": f"PYTHONPATH=$M/env {sys.executable} -S -c 'import pandas; print(pandas.Series([1, 2]).sum())'",
    "model": MODEL,
    "cached": MODEL,  # An earlier load has left it in the cache, but not in the page cache.
    "parquet": f"""{PYTHON} 'import os, pyarrow.compute as compute, pyarrow.dataset as dataset
table = dataset.dataset(os.environ["M"] + "/table").to_table(columns=["c3", "c11"])
print(compute.max(table["c3"]), compute.min(table["c11"]), len(table))'""",
    "shards": "cat $M/shards/* | cksum",
}
WRITING = {
    "untar": "mkdir $M/u && tar xf $D/src.tar --no-same-owner -C $M/u && find $M/u -type f | wc -l",
    "clone": "git clone -q --no-local $D/repo $M/g && git -C $M/g status --porcelain | wc -l",
    "remove": "rm -rf $M/doomed && ls $M | grep -c doomed; true",
    # Four ranks write a file each and sync it, as torch.distributed.checkpoint does.
    "checkpoint": f"""{PYTHON} 'import os
from concurrent.futures import ThreadPoolExecutor
weights, folder = os.environ["D"] + "/model/model.safetensors", os.environ["M"] + "/c"
def save(rank):
    with open(weights, "rb") as tensors, open(folder + "/rank%d" % rank, "wb") as out:
        for offset in range(rank << 21, os.path.getsize(weights), 4 << 21):
            out.write(os.pread(tensors.fileno(), 1 << 21, offset))
        out.flush()
        os.fsync(out.fileno())
os.mkdir(folder)
list(ThreadPoolExecutor(4).map(save, range(4)))'""",
}
# The digest of what a job has left in the store, which a new mount reads.
WRITTEN = "cd $M && find u g c doomed -name .git -prune -o -type f -print 2>/dev/null | sort | xargs -r cksum | cksum"
JOBS = READING | WRITING
INPUTS = ["flat", "images", "tree", "env", "model", "table", "shards", "filler"]
# The size of the cache in MiB. The 640 MiB of an earlier job are read into a full one first.
CACHES = {"empty": 2048, "full": 512}

EFC = "efc mount s3://bkt {mount} -o endpoint={url},data_dir={cache}/efc,cache_memory={mib}MiB"
# Over plain HTTP, EFC would hash what it uploads. It does not over HTTPS, and JuiceFS never does.
EFC += ",payload_hash=false"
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
    "juicefs-writeback": (None, JUICEFS + " --writeback"),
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


def counters():
    """Returns the requests by method, and the bytes by direction, that have passed the distant relay."""
    with socket.create_connection(("127.0.0.1", COUNTERS_PORT)) as relay:
        return json.loads(relay.makefile().readline())


def counted_since(before):
    return {name: count - before.get(name, 0) for name, count in counters().items()}


class Store:
    """MinIO behind a near and a distant relay, and one mount of it at a time."""

    def __init__(self, work, rtt_ms):
        import boto3

        self.work = work
        self.mount = work / "mnt"
        self.rtt_ms = rtt_ms
        os.environ.update(M=str(self.mount), PYTHONDONTWRITEBYTECODE="1")
        os.environ.update(AWS_ACCESS_KEY_ID=KEY, AWS_SECRET_ACCESS_KEY=SECRET, AWS_REGION="us-east-1")
        os.environ.update(AWSACCESSKEYID=KEY, AWSSECRETACCESSKEY=SECRET)
        os.environ.update(MINIO_ROOT_USER=KEY, MINIO_ROOT_PASSWORD=SECRET, MINIO_BROWSER="off", MINIO_UPDATE="off")
        shell("ip link set lo up && ip address add 10.0.0.1/32 dev lo")
        shell(f"mount -t tmpfs none /run && mount -t tmpfs none /dev/shm && mkdir -p {work}/mnt {work}/local")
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

    def format_juicefs(self):
        if not (self.work / "jfs.db").exists():
            store = f"--storage minio --bucket {STORE}/jfs --access-key {KEY} --secret-key {SECRET}"
            shell(f"juicefs format {store} --trash-days 0 sqlite3://{self.work}/jfs.db jfs")

    def attach(self, command, url, job="", cache="empty"):
        shutil.rmtree(CACHE, ignore_errors=True)
        CACHE.mkdir()
        command = command.format(mount=self.mount, cache=CACHE, work=self.work, url=url, job=job, mib=CACHES[cache])
        # A daemon would keep a pipe open.
        with open(self.work / "mount.log", "w") as log:
            if subprocess.call(command, shell=True, stdout=log, stderr=log):
                sys.exit(f"`{command}` failed; see {log.name}")

    def detach(self):
        shell("efc umount $M || umount $M || umount -l $M")

    def await_uploads(self):
        """Returns once the store has what a write-back mode holds."""
        shell("sync $M")
        while any(files for staging in CACHE.glob("*/rawstaging") for _, _, files in os.walk(staging)):
            time.sleep(0.02)  # `juicefs umount --flush` would look only once a second.

    def trips(self, near_s, far_s):
        """Returns the serial round trips of a job that has taken these times through the two relays."""
        return round((far_s - near_s) * 1000 / self.rtt_ms)


class Bench(Store):
    def __init__(self, work, rtt_ms, limit_s):
        super().__init__(work, rtt_ms)
        self.limit_s = limit_s
        self.expected = {}
        self.data = work / "data"
        os.environ.update(D=str(self.data))
        if not self.data.exists():
            shutil.rmtree(work / "partial", ignore_errors=True)
            make_data(work / "partial")
            (work / "partial").rename(self.data)
        shell("mkdir -p $D/filler && cd $D/filler && for n in $(seq 10); do [ -e $n ] || head -c 64M /dev/urandom >$n; done")

    def fill(self, command, inputs):
        """Gives a tool's store the input directories, and undoes what earlier jobs have written."""
        command = command.removesuffix(" --writeback")
        if command in (LOCAL, JUICEFS):
            if command == JUICEFS:
                self.format_juicefs()
            self.attach(command, STORE)
            shell("cd $M && rm -rf u g c doomed && mkdir doomed && tar xf $D/src.tar -C doomed")
            shell(f"cd $M && for d in {' '.join(inputs)}; do [ -d $d ] || cp -r $D/$d .; done")
            return self.detach()
        for prefix in ("u/", "g/", "c/"):
            self.bucket.objects.filter(Prefix=prefix).delete()
        files = {str(p.relative_to(self.data)): p for d in inputs for p in (self.data / d).rglob("*") if p.is_file()}
        files |= {f"doomed/{p.relative_to(self.data / 'repo')}": p for p in (self.data / "repo").glob("d*/*")}
        missing = files.keys() - {o.key for o in self.bucket.objects.filter(Prefix="" if inputs else "doomed/")}
        upload = self.bucket.meta.client.upload_file
        list(ThreadPoolExecutor(4).map(lambda key: upload(str(files[key]), "bkt", key), missing))

    def run(self, command, job, url, cache="empty"):
        """Runs a job on a new mount.

        Returns the seconds until it has ended and until the store has its changes, and the growth of the
        relay's counters. A job that reaches the limit is killed, and has exactly that time.
        """
        if job in WRITING:
            self.fill(command, [])
        self.attach(command, url, job, cache)
        if cache == "full" and not command.startswith("s3fs"):  # Its cache has no limit.
            shell("ls -d $M/filler/* | xargs -P 4 -n 1 cat >/dev/null && sleep 1")
        if job == "cached":
            shell(f"{MODEL} && sleep 2 && dd if=$M/model/model.safetensors iflag=nocache count=0")
        before, begun = counters(), time.monotonic()
        done = subprocess.run(["timeout", "-s", "KILL", str(self.limit_s), "sh", "-c", JOBS[job]], text=True, capture_output=True)
        seconds = stored = min(time.monotonic() - begun, self.limit_s)
        if "writeback" in command and seconds < self.limit_s:
            self.await_uploads()
            stored = time.monotonic() - begun
        self.detach()
        time.sleep(0.5)
        used = counted_since(before)
        if seconds < self.limit_s:
            self.check(command, job, done)
        return seconds, stored, used

    def check(self, command, job, done):
        """Ends the benchmark unless a job has done the same as on a local disk, which comes first."""
        if done.returncode:
            sys.exit(f"{job} failed after `{command}`: {done.stderr.strip()[-200:]}")
        digest = done.stdout.strip()
        if job in WRITING:
            self.attach(command, STORE)
            digest += f", and left {subprocess.getoutput(WRITTEN)}"
            self.detach()
        if self.expected.setdefault(job, digest) != digest:
            sys.exit(f"{job} printed `{digest}` after `{command}`, and `{self.expected[job]}` on a local disk")

    def measure(self, command, job, cache, counts_trips):
        if job not in self.expected:
            self.run(LOCAL, job, NEAR)
        if "replay=" in command:
            self.run(command.replace("replay=", "record="), job, NEAR)
        far, stored, used = self.run(command, job, FAR, cache)
        requests = {name: count for name, count in used.items() if count and name.isupper()}
        result = {"far_s": far, "stored_s": stored, "mib": used.get("down", 0) >> 20, "requests": requests}
        if counts_trips and far < self.limit_s:
            near = self.run(command, job, NEAR, cache)[1]
            result |= {"near_s": near, "trips": self.trips(near, stored)}
        return result


def schedule(args):
    """Yields what to measure. All tools do a job before the next, and each run starts with another tool."""
    for number in range(args.runs):
        for job in args.jobs:
            tools = [tool for tool in args.tools if TOOLS[tool][job in WRITING] and (tool, job) not in SKIPPED]
            # The cached model must stay in the cache, whatever a tool would evict.
            for cache in ["empty"] if job == "cached" or job in WRITING else args.caches:
                for turn in range(len(tools)):
                    yield {"run": number, "job": job, "tool": tools[(number + turn) % len(tools)], "cache": cache}


def settings_of(args):
    programs = sorted({tool.split("-")[0] for tool in args.tools})
    versions = [subprocess.getoutput(f"{program} --version").splitlines()[0] for program in programs]
    return {"cores": os.cpu_count(), "versions": versions, "rtt_ms": args.rtt_ms, "limit_s": args.limit_s}


def begin(args):
    """Returns the description of this run, with the results that an interrupted one has left."""
    settings = settings_of(args)
    if not args.resume:
        return settings | {"results": []}
    run = json.loads(args.json.read_text())
    if any(run.get(name) != value for name, value in settings.items()):
        sys.exit(f"{args.json} is from a run with other settings than {settings}")
    return run


def show(result):
    times = "".join(f"{result[name]:8.1f}" if name in result else " " * 8 for name in ("near_s", "far_s", "stored_s"))
    requests = " ".join(f"{name}={count}" for name, count in result["requests"].items())
    print(f"{result['job']:11}{result['tool']:18}{result['cache']:6}{times}{result.get('trips', ''):7}{result['mib']:6}  {requests}", flush=True)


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
    parser.add_argument("--runs", type=int, default=1, help="how often to measure everything; three give verdicts (default 1)")
    parser.add_argument("--no-trips", action="store_true", help="leave out the runs without latency")
    parser.add_argument("--limit-s", type=int, default=300, help="kill a job after this long, and do not repeat it (default 300)")
    parser.add_argument("--dir", type=Path, default=Path("/var/tmp/efc-jobs"), help="keeps 7 GiB for the next run")
    parser.add_argument("--json", type=Path, help="also write the results to this file, each as soon as it is known")
    parser.add_argument("--resume", action="store_true", help="measure only what that file lacks")
    args = parser.parse_args()
    if args.resume and not (args.json and args.json.exists()):
        parser.error("--resume needs the --json file of an earlier run")
    isolate()
    run, bench = begin(args), Bench(args.dir.resolve(), args.rtt_ms, args.limit_s)
    for command in [LOCAL, *(TOOLS[tool][0] or TOOLS[tool][1] for tool in args.tools)]:
        bench.fill(command, INPUTS)
    print(f"{'job':11}{'tool':18}{'cache':6}{'0 ms':>8}{f'{args.rtt_ms} ms':>8}{'stored':>8}{'trips':>7}{'MiB':>6}  requests")
    for step in schedule(args):
        same = [r for r in run["results"] if all(r[name] == step[name] for name in ("job", "tool", "cache"))]
        if any(r["run"] == step["run"] or r["far_s"] == args.limit_s for r in same):
            continue
        command, load = TOOLS[step["tool"]][step["job"] in WRITING], round(os.getloadavg()[0], 1)
        run["results"].append(step | {"load": load} | bench.measure(command, step["job"], step["cache"], not args.no_trips))
        show(run["results"][-1])
        if args.json:
            args.json.write_text(json.dumps(run, indent=1) + "\n")
    print(*summary(run), sep="\n")


if __name__ == "__main__":
    main()
