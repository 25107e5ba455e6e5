"""Upload a file in parts to a gateway and to MinIO, and count the CPU time of the server.

The client is boto3. It signs each part with SHA-256 over plain HTTP, but not over TLS, so the upload
runs both ways. A gateway's time includes its own cache worker. The run needs root, and uses
namespaces of its own.
"""

import argparse
import itertools
import json
import os
import statistics
import subprocess
import time
from pathlib import Path

import boto3
import botocore.config

from namespaces import isolate
from snapshots import WORK, shell
from sync import STORE, start_servers

GATEWAY = "http://127.0.0.1:7490"


def cpu_seconds(program):
    """Returns the user and system time of all processes of a program."""
    stats = [(path / "stat").read_text().split() for path in Path("/proc").glob("[0-9]*") if (path / "exe").resolve().name == program]
    return sum(int(stat[13]) + int(stat[14]) for stat in stats) / os.sysconf("SC_CLK_TCK")


def main():
    parser = argparse.ArgumentParser(prog="./run bench gateway", description=__doc__)
    parser.add_argument("--json", type=Path, help="also write the results to this file")
    args = parser.parse_args()
    isolate()
    start_servers(0)
    shell(f"head -c 1G /dev/urandom >{WORK}/file")
    sources = [f"directory=file://{WORK}/nas", "bucket=s3://bench/behind"]
    subprocess.Popen(["efc", "gateway", "--anonymous", *sources, "--log-level", "warn", "-o", f"rw,data_dir={WORK}/state"], env=os.environ | {"AWS_ENDPOINT_URL": STORE}, stdout=subprocess.DEVNULL)
    shell(f"curl -sf --retry 60 --retry-delay 1 --retry-all-errors {GATEWAY}/_ready")
    servers = [("MinIO", STORE, "bench", "minio"), ("gateway on a directory", GATEWAY, "directory", "efc"), ("gateway on MinIO", GATEWAY, "bucket", "efc")]
    results = []
    for is_signed, (name, url, bucket, program) in itertools.product([True, False], servers):
        config = botocore.config.Config(s3={"payload_signing_enabled": is_signed})
        s3 = boto3.Session(*(["any", "efc"] if url == GATEWAY else [])).client("s3", endpoint_url=url, config=config)
        runs = []
        for _ in range(3):
            before, begun = cpu_seconds(program), time.monotonic()
            s3.upload_file(WORK / "file", bucket, "file")
            runs.append((cpu_seconds(program) - before, time.monotonic() - begun))
            s3.delete_object(Bucket=bucket, Key="file")
            # MinIO frees deleted objects only after minutes.
            shell(f"rm -rf {WORK}/store/.minio.sys/tmp/.trash/* || true")
        cpu, seconds = (round(statistics.median(values), 1) for values in zip(*runs))
        print(f"{name:24}{'signed' if is_signed else 'unsigned':10}{cpu} CPU seconds for each GiB, in {seconds} s", flush=True)
        results.append({"server": name, "signed": is_signed, "cpu_seconds_per_gib": cpu, "seconds": seconds})
    if args.json:
        args.json.write_text(json.dumps({"cores": os.cpu_count(), "results": results}, indent=1) + "\n")


if __name__ == "__main__":
    main()
