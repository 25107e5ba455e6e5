"""Read shuffled epochs of five times the cache with a PyTorch DataLoader, with and without `efc.announce`.

This counts round trips without a clock, so it works on a busy machine. The store and the relay in front of
it take turns, and a turn ends when no thread wants a CPU. Each turn with new requests is one round trip.
The status is 1 if a byte is wrong, or if an announced epoch waits for more than one round trip in 20
samples of each worker or fetches more than 1.1 times its data. The run needs root.
"""

import argparse
import json
import multiprocessing
import os
import signal
import socket
import subprocess
import sys
import time
import urllib.request
import warnings
import zlib
from pathlib import Path

from namespaces import isolate

sys.path.insert(0, str(Path(__file__).parents[1] / "python"))
os.environ.update(OMP_NUM_THREADS="1", AWS_ACCESS_KEY_ID="any", AWS_SECRET_ACCESS_KEY="any", AWS_REGION="us-east-1")
STORE, RELAY, COUNTERS = 9000, 9002, 9003
RECORD = 100_000
# name: (samples, bytes of each, ranks, the place of a sample)
JOBS = {
    "files": (5120, 60_000, 1, lambda n: f"files/{n % 40:02}/{n}.jpg"),
    "rank": (262_144, 82_000, 128, lambda n: f"rank/{n % 256:03}/{n}.jpg"),
    "ranges": (4096, RECORD, 1, lambda n: ("ranges/train.bin", n * RECORD, RECORD)),
}


class Samples:
    def __init__(self, top, job):
        self.top, (self.count, _, _, self.relative) = top, JOBS[job]

    def __len__(self):
        return self.count

    def place(self, index):
        place = self.relative(index)
        return self.top / place if isinstance(place, str) else (self.top / place[0], *place[1:])

    def __getitem__(self, index):
        if not isinstance(place := self.place(index), tuple):
            return zlib.crc32(place.read_bytes())
        with open(place[0], "rb", buffering=0) as file:
            return zlib.crc32(os.pread(file.fileno(), place[2], place[1]))


def epoch(top, job, args, announces):
    """Returns the checksum of each sample of rank 0, in the order of the loader."""
    import efc
    from torch.utils.data import DataLoader, DistributedSampler

    samples = Samples(top, job)
    sampler = DistributedSampler(samples, num_replicas=JOBS[job][2], rank=0)
    sampler = efc.announce(sampler, samples.place) if announces else sampler
    sampler.set_epoch(7)
    return [n for batch in DataLoader(samples, args.batch, sampler=sampler, num_workers=args.workers) for n in batch.tolist()]


def make_data(top, job):
    """Gives each sample random first bytes. The rest are holes, which take no space."""
    samples = Samples(top, job)
    for index in range(0 if (top / f"{job}.done").exists() else len(samples)):
        path, offset, _ = place if isinstance(place := samples.place(index), tuple) else (place, 0, 0)
        path.parent.mkdir(parents=True, exist_ok=True)
        with open(path, "ab", buffering=0) as file:
            file.truncate(offset)
            file.write(os.urandom(64))
            file.truncate(offset + JOBS[job][1])
    (top / f"{job}.done").touch()


def counters():
    return json.loads(socket.create_connection(("127.0.0.1", COUNTERS)).makefile().readline())


def file_bytes():
    """Returns how many bytes of files the store has sent. Listings do not count."""
    return json.load(urllib.request.urlopen(f"http://127.0.0.1:{STORE}/-/stats"))["bytes"]


def is_busy():
    try:
        threads = (stat for stat in Path("/proc").glob("[0-9]*/task/*/stat") if stat.parts[2] != "1")
        return any(stat.read_text().rpartition(")")[2][1] == "R" for stat in threads)
    except OSError:
        return True


def turn(runs, waits):
    waits.send_signal(signal.SIGSTOP)
    runs.send_signal(signal.SIGCONT)
    # A longer turn would run into the timeouts of the clients.
    quiet, deadline = 0, time.monotonic() + 5
    while quiet < 2 and time.monotonic() < deadline:
        time.sleep(0.01)
        quiet = 0 if is_busy() else quiet + 1


def measure(job, args, announces, store, relay):
    """Returns the checksums of an epoch on a new mount, its round trips and the bytes that it has fetched."""
    count, size, ranks, _ = JOBS[job]
    mount, cache = args.dir / "mnt", count * size // ranks // 5
    options = f"endpoint=http://127.0.0.1:{RELAY},data_dir=/dev/shm/{job}{announces},cache_memory={cache},{args.options}"
    subprocess.run(["efc", "mount", "s3://data", mount, "-o", options.rstrip(",")], check=True, stdout=subprocess.DEVNULL)
    (ours, theirs), trips = multiprocessing.Pipe(), 0
    first, last = file_bytes(), counters()
    loader = multiprocessing.Process(target=lambda: theirs.send(epoch(mount, job, args, announces)))
    loader.start()
    while not ours.poll() and loader.is_alive():
        turn(relay, store)
        before, last = last, counters()
        trips += last["up"] > before["up"]
        turn(store, relay)
    relay.send_signal(signal.SIGCONT)
    checksums = ours.recv() if ours.poll() else None
    loader.join()
    subprocess.run(["efc", "umount", mount], check=True, stdout=subprocess.DEVNULL)
    return checksums, trips, file_bytes() - first


def main():
    parser = argparse.ArgumentParser(prog="./run bench loader", description=__doc__)
    parser.add_argument("--jobs", nargs="+", choices=JOBS, default=list(JOBS), help="small files, one rank of 128, or ranges of one file")
    parser.add_argument("--workers", type=int, default=4, help="loader processes (default 4)")
    parser.add_argument("--batch", type=int, default=32, help="samples in a batch (default 32)")
    parser.add_argument("--options", default="", help="more mount options, such as rw")
    parser.add_argument("--only-announced", action="store_true", help="skip the slow epochs without `efc.announce`")
    parser.add_argument("--dir", type=Path, default=Path("/var/tmp/efc-loader"), help="keeps 1 GiB for the next run")
    args = parser.parse_args()
    isolate()
    warnings.filterwarnings("ignore", "This DataLoader will create")
    import torch  # The loaders inherit it, so that no turn waits for the import.

    data, args.dir = args.dir.resolve() / "store/data", args.dir.resolve()
    setup = f"ip link set lo up && ip address add 10.0.0.1/32 dev lo && mount -t tmpfs none /run && mount -t tmpfs none /dev/shm && mkdir -p {args.dir}/mnt {data}"
    subprocess.run(setup, shell=True, check=True)
    for name in ("tcp_rmem", "tcp_wmem"):  # What one turn can carry.
        Path(f"/proc/sys/net/ipv4/{name}").write_text("4096 16777216 16777216")
    for job in args.jobs:
        make_data(data, job)
    store = subprocess.Popen(["efc-s3ro", data.parent, "--port", str(STORE)], stdout=subprocess.PIPE)
    relay = subprocess.Popen(["efc-lag", str(RELAY), str(STORE), "0", str(COUNTERS)])
    store.stdout.readline()
    print(f"PyTorch {torch.__version__}\n{'job':8}{'announced':11}{'trips':>6}{'limit':>6}{'fetched':>9}")
    failures = 0
    for job in args.jobs:
        expected = epoch(data, job, args, False)
        for announces in (True,) if args.only_announced else (False, True):
            checksums, trips, fetched = measure(job, args, announces, store, relay)
            limit, ratio = len(expected) // args.workers // 20, fetched / len(expected) / JOBS[job][1]
            verdict = "WRONG" if checksums != expected else "OVER" if announces and (trips > limit or ratio > 1.1) else ""
            print(f"{job:8}{'yes' if announces else 'no':11}{trips:6}{limit if announces else '':>6}{ratio:8.2f}x  {verdict}", flush=True)
            failures += bool(verdict)
    sys.exit(failures > 0)


if __name__ == "__main__":
    main()
