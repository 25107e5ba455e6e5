"""Measures the memory and CPU time of a worker and a mount, for docs/guides/sizing.md.

`./run bench sizing` runs it. It needs root, and prints JSON.
"""

import json
import os
import subprocess
import sys
import tempfile
import time
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

from namespaces import isolate

# Processes use TLS on every address except the loopback's own.
ADDRESS = "10.231.0.2"
# The number and size of the files in each directory.
TREES = {"large": (1, 512 << 20), "small": (2_000, 112 << 10)}


def run(*command):
    return subprocess.run(command, check=True, stdout=subprocess.PIPE, text=True).stdout


def start(*command):
    """Returns the process and its first line, which it prints when it is ready."""
    process = subprocess.Popen(command, stdout=subprocess.PIPE, stderr=subprocess.DEVNULL, text=True)
    return process, process.stdout.readline().strip()


def usage(pid):
    status = dict(line.split(":", 1) for line in Path(f"/proc/{pid}/status").read_text().splitlines())
    mib = {name: round(int(status[name].split()[0]) / 1024, 1) for name in ("RssAnon", "VmHWM")}
    ticks = Path(f"/proc/{pid}/stat").read_text().rsplit(")", 1)[1].split()[11:13]
    return mib | {"cpu_s": sum(map(int, ticks)) / os.sysconf("SC_CLK_TCK")}


def find(name):
    """Returns the pid of the newest process called `name` in our own pid namespace."""
    return max(int(p.parent.name) for p in Path("/proc").glob("[0-9]*/comm") if p.read_text().strip() == name)


def read(path):
    with open(path, "rb", buffering=0) as file:
        while file.read(1 << 20):
            pass
        os.posix_fadvise(file.fileno(), 0, 0, os.POSIX_FADV_DONTNEED)


def measure(place, endpoint, phases):
    """Runs a new cluster, whose worker is `remote`, or else local and set up as in the chart."""
    master = f"{ADDRESS}:7480"
    servers = [start("efc", "master", "--node-id=1", f"--data-dir={place}", f"--listen={master}", "--pki=master")[0]]
    worker = ["efc", "worker", f"--master={master}", f"--listen={ADDRESS}:7100", "--pki=worker"]
    if place == "remote":
        worker = ["unshare", "--uts", "sh", "-c", 'hostname remote && exec "$@"', "sh", *worker, "--cache-memory=1GiB"]
    else:
        worker += [f"--unix={os.getcwd()}/{place}.sock", f"--cache-memory=1GiB:{os.getcwd()}/{place}-tier"]
    servers.append(start(*worker)[0])
    options = f"master={master},pki=client,endpoint={endpoint},secret=anonymous"
    run("efc", "mount", "s3://data", "mnt", "-o", options, f"--log-file={os.getcwd()}/mount.log")
    pids = {"master": servers[0].pid, "worker": servers[1].pid}
    pids |= {"mount": find("efc-mount"), "supervisor": find("efc-supervisor")}
    results, before = {}, dict.fromkeys(pids, 0)
    for phase in phases:
        if phase != "idle":
            with ThreadPoolExecutor(4) as readers:
                list(readers.map(read, sorted(Path("mnt", phase.split()[0]).iterdir())))
        time.sleep(2)
        results[phase] = {name: usage(pid) for name, pid in pids.items()}
        for name, used in results[phase].items():
            before[name], used["cpu_s"] = used["cpu_s"], round(used["cpu_s"] - before[name], 2)
        print(place, phase, results[phase], file=sys.stderr)
    results["tiers"] = run("efc", "stats", "mnt").splitlines()[2:5]
    run("efc", "umount", "mnt")
    for server in servers:
        server.kill()
        server.wait()
    return results


def main():
    run("ip", "link", "set", "lo", "up")
    run("ip", "address", "add", ADDRESS, "dev", "lo")
    run("mount", "-t", "tmpfs", "tmpfs", tempfile.gettempdir())
    os.chdir(tempfile.gettempdir())
    os.mkdir("mnt")
    for name, (count, size) in TREES.items():
        for i in range(count):
            path = Path(f"store/data/{name}/{i:06}")
            path.parent.mkdir(parents=True, exist_ok=True)
            with open(path, "wb") as file:
                file.truncate(size)
    run("efc", "pki", "init", "authority")
    for role in ("master", "worker", "client"):
        run("efc", "pki", "issue", role, role, "--authority=authority", f"--to={role}")
    _, endpoint = start("efc-s3ro", "store")
    reads = [f"{tree} {state}" for tree in TREES for state in ("cold", "warm 1", "warm 2")]
    cpu = next(line for line in open("/proc/cpuinfo") if line.startswith("model name")).split(":")[1].strip()
    results = {"machine": {"cores": os.cpu_count(), "cpu": cpu, "kernel": os.uname().release}}
    results["machine"] |= {"load_at_start": round(os.getloadavg()[0], 2), "time_unix_s": int(time.time())}
    results["remote"] = measure("remote", endpoint, ["idle", *reads])
    results["local"] = measure("local", endpoint, ["idle", *reads])
    print(json.dumps(results, indent=2))


if __name__ == "__main__":
    isolate()
    main()
