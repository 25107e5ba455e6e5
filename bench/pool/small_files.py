"""Times shuffled epochs of small files from a NAS, and counts what they cost the cluster."""

import json
import os
import re
from pathlib import Path

from hosts import EFC, Host, cluster, each
from seeds import FACES, NAS_MS, Nas, Origin, epoch, experiment, result, setting

METRICS = "127.0.0.1:7101"
WORKER = f"--cache-memory 256MiB --http {METRICS}"
READING_HOSTS = 4


def cpu_seconds() -> float:
    """Returns the CPU time of all of EFC's processes."""
    ticks = 0
    for stat in Path("/proc").glob("[0-9]*/stat"):
        try:
            name, fields = stat.read_text().split("(", 1)[1].rsplit(")", 1)
        except OSError:
            continue
        if name in ("efc", "efc-mount", "efc-worker", "efc-master"):
            ticks += sum(map(int, fields.split()[11:13]))
    return ticks / os.sysconf("SC_CLK_TCK")


def worker_requests(hosts: list[Host]) -> int:
    """Returns the requests that the workers have answered. `Touched` is a report without an answer."""
    total = 0
    for host in hosts:
        host.run(f"curl -sS --noproxy '*' http://{METRICS}/metrics")
        counts = re.findall(r'^efc_data_requests_total\{op="(\w+)"\} (\d+)', host.output, re.MULTILINE)
        total += sum(int(count) for name, count in counts if name != "Touched")
    return total


def two_epochs(workers: int) -> None:
    hosts = cluster(WORKER, count=workers)
    readers = hosts[:READING_HOSTS]
    origin = Nas(FACES).at(NAS_MS)
    setting(f"{len(FACES)} images of 8 KB, two shuffled epochs, 16 readers on four hosts, {workers} workers")
    each(lambda host: host.mount(origin), readers)
    requests = worker_requests(hosts)
    cpu = cpu_seconds()
    first = epoch(readers, origin, 1)
    requests = worker_requests(hosts) - requests
    second = epoch(readers, origin, 2)
    cpu = cpu_seconds() - cpu
    result("seconds of the first epoch", first)
    result("seconds of the second epoch", second)
    result("CPU seconds of the masters, workers and mounts", cpu)
    result("requests to workers for each file of the first epoch", requests / len(FACES), most=0.3)


def epochs4() -> None:
    two_epochs(workers=4)


def epochs16() -> None:
    two_epochs(workers=16)


def waits_for_names(host: Host, origin: Origin) -> int:
    """Returns the mount's calls to the NAS, except those that it has made ahead of the job."""
    host.run(f"{EFC} stats --json /run/{origin.name}")
    stats = json.loads(host.output)
    ahead = stats["listings_ahead"]
    calls: int = sum(stats["origin_requests"].values())
    made_ahead: int = ahead.get("fetched", 0) + ahead.get("renewed", 0)
    return calls - made_ahead


def folders() -> None:
    count = int(os.environ.get("FOLDERS", "1000"))
    ttl = count // 200
    files = {f"{person}/{image}.jpg": 100 for person in range(count) for image in range(45)}
    hosts = cluster(f"--cache-memory {count // 4}MiB", count=READING_HOSTS)
    origin = Nas(files).at(NAS_MS)
    setting(f"{count} folders of 45 files, 16 readers on four hosts, a TTL of {ttl} s")
    each(lambda host: host.mount(origin, f"ro,acregmax={ttl}"), hosts)
    epoch(hosts, origin, 1)
    before = sum(waits_for_names(host, origin) for host in hosts)
    seconds = epoch(hosts, origin, 2)
    waits = sum(waits_for_names(host, origin) for host in hosts) - before
    result("TTLs that the second epoch lasts", seconds / ttl, least=1)
    result("% of its reads that wait for the NAS", 100 * waits / len(files), most=5)


for timed in (epochs4, epochs16, folders):
    experiment(timed)
