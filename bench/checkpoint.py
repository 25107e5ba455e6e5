"""Save a checkpoint from four hosts with two ranks each, and compare the time with the links' limit.

The ranks call torch.distributed.checkpoint on one folder. Each host's link to MinIO is limited, and so
is each connection, so a tool must keep many uploads in flight. Afterwards, each rank loads what a rank
on another host has saved. The run needs root, and uses namespaces of its own.
"""

import argparse
import json
import os
import subprocess
import sys
import time
from pathlib import Path

from namespaces import isolate
from pool.hosts import EFC, HUB, admin, cluster, each, sh, start_hub

HOSTS, RANKS, MTU = 4, 8, 32000
STORE, FAR = "http://127.0.0.1:9000", f"http://{HUB}:9002"
# Each line of input is a step. A rank answers it when all ranks have finished.
RANK = """
import sys, torch, torch.distributed as dist, torch.distributed.checkpoint as dcp
def shard(rank):
    random = torch.Generator().manual_seed(rank)
    return {f"rank{rank}.{n}": torch.rand(1 << 18, generator=random) for n in range(int(sys.argv[1]))}
dist.init_process_group("gloo")
rank = dist.get_rank()
own, other = shard(rank), shard((rank + 2) % dist.get_world_size())
for step, path in map(str.split, sys.stdin):
    if step == "save":
        dcp.save(own, checkpoint_id=path)
    if step == "load":
        loaded = {name: torch.zeros_like(tensor) for name, tensor in other.items()}
        dcp.load(loaded, checkpoint_id=path)
        assert all(torch.equal(loaded[name], other[name]) for name in other), "wrong bytes"
    dist.barrier()
    print(flush=True)
"""
EFC_MOUNT = EFC + " mount dataset://efc {at} --log-file {dir}/mount.log -o master={master},pki={dir}/client,staging={dir}/staging,rw"
JUICEFS = "juicefs mount -d sqlite3://{dir}/../jfs.db {at} --no-usage-report --no-bgjob --backup-meta 0 --cache-dir {dir}/cache --log {at}.log"
JUICEFS += f" --bucket {FAR}/juicefs"
TOOLS = {"efc": EFC_MOUNT, "efc-writeback": EFC_MOUNT + ",writeback", "juicefs": JUICEFS, "juicefs-writeback": JUICEFS + " --writeback"}


def start_store(connection_mb):
    """Starts MinIO and the relay that the hosts reach. Returns a client that bypasses the relay."""
    import boto3

    key, secret = os.environ["AWS_ACCESS_KEY_ID"], os.environ["AWS_SECRET_ACCESS_KEY"]
    os.environ.update(MINIO_ROOT_USER=key, MINIO_ROOT_PASSWORD=secret, MINIO_BROWSER="off", MINIO_UPDATE="off", AWS_REGION="us-east-1")
    minio = subprocess.Popen("minio server --quiet --address 127.0.0.1:9000 store".split(), stdout=subprocess.DEVNULL)
    subprocess.Popen(f"efc-lag 9002 9000 20 --listen {HUB} --upload-mb {connection_mb}".split())
    while subprocess.call(["curl", "-sf", f"{STORE}/minio/health/cluster"]):
        if minio.poll() is not None:
            sys.exit("MinIO has stopped")
        time.sleep(0.3)
    store = boto3.resource("s3", endpoint_url=STORE)
    store.Bucket("efc").create()
    sh(f"juicefs format --storage minio --bucket {STORE}/juicefs --access-key {key} --secret-key {secret} sqlite3://jfs.db jfs 2>/dev/null")
    return store


def start_ranks(hosts, python, mib):
    """Returns a function that has all ranks do one step."""
    Path("rank.py").write_text(RANK)
    group = f"MASTER_ADDR={hosts[0].ip} MASTER_PORT=29500 WORLD_SIZE={RANKS} GLOO_SOCKET_IFNAME=eth0 OMP_NUM_THREADS=1"
    commands = [hosts[n * HOSTS // RANKS].enter(f"{group} RANK={n} exec {python} ../rank.py {mib} 2>../rank{n}.log") for n in range(RANKS)]
    ranks = [subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True) for command in commands]

    def step(line):
        for rank in ranks:
            print(line, file=rank.stdin, flush=True)
        for n, rank in enumerate(ranks):
            if not rank.stdout.readline():
                sys.exit(f"rank {n} failed in `{line}`:\n{Path(f'rank{n}.log').read_text()[-2000:]}")

    return step


def main():
    parser = argparse.ArgumentParser(prog="./run bench checkpoint", description=__doc__)
    parser.add_argument("--tools", nargs="+", choices=TOOLS, default=list(TOOLS))
    parser.add_argument("--mib", type=int, default=128, help="what each rank saves (default 128)")
    parser.add_argument("--link-mb", type=int, default=8, help="MB/s of each host's link (default 8)")
    parser.add_argument("--connection-mb", type=float, default=0.5, help="MB/s of each connection (default 0.5)")
    parser.add_argument("--json", type=lambda path: Path(path).resolve(), help="also write the results to this file")
    args = parser.parse_args()
    isolate()
    sh("mount -t tmpfs none $TMPDIR")
    os.chdir(os.environ["TMPDIR"])
    load, results, total = os.getloadavg()[0], [], RANKS * args.mib << 20
    start_hub()
    sh("echo 4096 131072 524288 >/proc/sys/net/ipv4/tcp_rmem")
    store, hosts = start_store(args.connection_mb), cluster(count=HOSTS)
    for host in hosts:  # Small packets would take most of the CPU time.
        sh(f"ip link set dev {host.name} mtu {MTU}")
        host.run(f"ip link set dev eth0 mtu {MTU}")
    sh(f"ip link set dev hub mtu {MTU}")
    # Over plain HTTP, EFC would hash what it uploads. It does not over HTTPS, and JuiceFS never does.
    admin(f"dataset create efc s3://efc -o endpoint={FAR},payload_hash=false")
    step = start_ranks(hosts, os.environ["TORCH_PYTHON"], args.mib)
    limit = total / HOSTS / (args.link_mb * 1e6)
    print(f"The links need {limit:.1f} s.\n{'tool':20}{'saved':>16}{'in the store':>16}")
    for tool in args.tools:
        at, bucket = f"/run/mnt-{tool}", store.Bucket(tool.split("-")[0])
        stored = lambda: sum(stored.size for stored in bucket.objects.all())
        for host in hosts:
            host.run(f"mkdir {at}; " + TOOLS[tool].format(at=at, dir=host.dir, master=os.environ["EFC_MASTER"]))
            # The queue has room for what TCP lets each connection put there, so no packet is lost.
            host.run(f"tc qdisc add dev eth0 root tbf rate {args.link_mb * 8}mbit burst 128k limit 32m")
        step("wait -")
        before, begun = stored(), time.monotonic()
        step(f"save {at}/{tool}")
        saved = time.monotonic() - begun
        while stored() < before + total:
            if time.monotonic() > begun + 20 * limit:
                sys.exit(f"{tool} has not stored the checkpoint")
            time.sleep(0.5)
        safe = time.monotonic() - begun
        each(lambda host: host.run("tc qdisc del dev eth0 root"), hosts)
        step(f"load {at}/{tool}")
        each(lambda host: host.run(f"umount {at}"), hosts)
        print(f"{tool:20}" + "".join(f"{seconds:8.1f} s {seconds / limit:4.2f}x" for seconds in (saved, safe)), flush=True)
        results.append({"tool": tool, "saved_s": saved, "stored_s": safe})
    if args.json:
        versions = [subprocess.getoutput(f"{program} --version") for program in (EFC, "juicefs")]
        settings = {name: getattr(args, name) for name in ("mib", "link_mb", "connection_mb")}
        run = {"cores": os.cpu_count(), "start_load": load, "versions": versions, **settings, "limit_s": limit, "results": results}
        args.json.write_text(json.dumps(run, indent=1) + "\n")


if __name__ == "__main__":
    main()
