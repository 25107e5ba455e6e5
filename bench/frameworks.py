"""Run real libraries that write on a mount of a distant MinIO, and count what they wait for and what they send.

Each job runs with no latency and with --rtt-ms. The difference in time, divided by the latency, is the number
of round trips. On an idle machine, it is good to about ten. A new mount checks what each job has written. The
status is 1 if a job fails on EFC or misses a limit there. The run needs root, and uses namespaces of its own.
"""

import argparse
import json
import os
import re
import subprocess
import sys
import threading
import time
import urllib.parse
import urllib.request
from datetime import datetime
from pathlib import Path

import framework_jobs
import jobs
from namespaces import isolate

JOBS = ["lance", "delta", "icechunk", "zarr", "tensorboard", "lightning", "safetensors", "resume", "orbax", "mlflow"]
TOOLS = ["efc", "efc-writeback", "juicefs"]
# The rows of these jobs show the cost of one repetition.
REPETITIONS = {"tensorboard": framework_jobs.SCALARS}
# The most that a job may cost on EFC. Every answer brings headers, so "no download" is a limit on GET requests.
LIMITS = {
    "tensorboard": {"trips": 1, "gets": 0},
    "lightning": {"trips": 150},
    "safetensors": {"up_mib": round(framework_jobs.MODEL_MIB * 1.05)},
    "resume": {"gets": 0},
}
# Libraries must not start a thread for each core, or report their use to their makers.
QUIET = {"OMP_NUM_THREADS": "1", "MLFLOW_DISABLE_TELEMETRY": "true"}


class JobFailed(Exception):
    pass


class Trace:
    """Collects the requests that MinIO answers. The relay only counts them."""

    def __init__(self):
        from botocore.auth import S3SigV4Auth
        from botocore.awsrequest import AWSRequest
        from botocore.credentials import Credentials

        self.requests = []
        request = AWSRequest("GET", f"{jobs.STORE}/minio/admin/v3/trace?s3=true")
        S3SigV4Auth(Credentials(jobs.KEY, jobs.SECRET), "s3", "us-east-1").add_auth(request)
        stream = urllib.request.urlopen(urllib.request.Request(request.url, headers=dict(request.headers)))
        threading.Thread(target=self.collect, args=(stream,), daemon=True).start()

    def collect(self, stream):
        for line in stream:
            # MinIO keeps the connection alive with white space.
            if line.strip():
                self.requests.append(json.loads(line))

    def since(self, begun):
        """Returns the milliseconds and a line for each request that has arrived since then, in order."""
        arrivals = []
        for traced in self.requests:
            request = traced["http"]["request"]
            ms = (datetime.fromisoformat(request["time"]).timestamp() - begun) * 1000
            if ms < 0:
                continue
            status = traced["http"]["response"]["statuscode"]
            operation = traced["funcname"].removeprefix("s3.")
            target = request["path"]
            if request.get("rawquery"):
                target += "?" + urllib.parse.unquote(request["rawquery"])
            arrivals.append((ms, f"{ms:8.0f} ms  {request['method']:6} {status} {operation:24} {target}"))
        return sorted(arrivals)


def waves(arrivals, rtt_ms):
    """Returns the most requests that can have waited for each other, which takes a round trip each."""
    count = 0
    free_from = float("-inf")
    for ms, _ in arrivals:
        if ms >= free_from:
            count += 1
            free_from = ms + rtt_ms
    return count


class Bench(jobs.Store):
    def __init__(self, args):
        super().__init__(Path(os.environ["TMPDIR"]), args.rtt_ms)
        self.args = args
        self.trace = Trace()
        if "juicefs" in args.tools:
            self.format_juicefs()

    def run_program(self, tool, url, *arguments):
        """Runs framework_jobs.py on a new mount. Raises JobFailed with the error that has ended it."""
        _, mount_command = jobs.TOOLS[tool]
        self.attach(mount_command, url)
        timeout = ["timeout", "-s", "KILL", str(self.args.limit_s)]
        program = [os.environ["FRAMEWORKS_PYTHON"], framework_jobs.__file__, *arguments]
        done = subprocess.run(timeout + program, env=os.environ | QUIET, text=True, capture_output=True)
        if done.returncode == 0 and "writeback" in tool:
            self.await_uploads()
        self.detach()
        if done.returncode != 0:
            # Rust libraries colour their errors.
            output = re.sub(r"\x1b\[[0-9;]*m", "", done.stderr)
            # The error follows the indented lines of the last traceback.
            error = re.split(r'  File ".*\n(?:    .*\n)*', output)[-1]
            raise JobFailed(f"`{arguments[0]}` ended with {done.returncode}: {' '.join(error.split())[:300]}")

    def run(self, tool, job, url, folder):
        """Returns the report of framework_jobs.measure."""
        report = self.work / "report.json"
        self.run_program(tool, url, "run", job, folder, report)
        return json.loads(report.read_text())

    def measure(self, tool, job):
        folder = self.mount / f"{tool}-{job}"
        far = self.run(tool, job, jobs.FAR, folder)
        # The mount's last requests may still be in the relay.
        time.sleep(0.5)
        used = jobs.counted_since(far["counters"])
        requests = {name: count for name, count in used.items() if count and name.isupper()}
        result = {
            "seconds": far["seconds"],
            "requests": requests,
            "gets": requests.get("GET", 0),
            "up_mib": used["up"] / 2**20,
            "down_mib": used["down"] / 2**20,
        }
        arrivals = self.trace.since(far["begun"])
        if self.args.requests:
            result["trace"] = [line for _, line in arrivals]
        self.run_program(tool, jobs.STORE, "check", job, folder)
        if not self.args.no_trips:
            near = self.run(tool, job, jobs.NEAR, f"{folder}-near")
            trips = self.trips(near["seconds"], far["seconds"])
            # The times are noisy, but each round trip needs a wave of requests, or one that the trace lacks.
            untraced = max(0, sum(requests.values()) - len(arrivals))
            result["trips"] = max(0, min(trips, waves(arrivals, self.args.rtt_ms) + untraced))
        return result


def verdict_of(result):
    if "error" in result:
        return "FAILED"
    if result["tool"] != "juicefs":
        repetitions = REPETITIONS.get(result["job"], 1)
        for name, limit in LIMITS.get(result["job"], {}).items():
            if result.get(name, 0) > limit * repetitions:
                return "OVER"
    return "ok"


def show(result):
    row = f"{result['job']:12}{result['tool']:14}{result['verdict']:7}"
    if "error" in result:
        print(row + result["error"], flush=True)
        return
    repetitions = REPETITIONS.get(result["job"], 1)
    if "trips" in result:
        row += f"{result['trips'] / repetitions:6g}"
    else:
        row += " " * 6
    row += f"{sum(result['requests'].values()) / repetitions:9g}"
    for name in ("up_mib", "down_mib", "seconds"):
        row += f"{result[name] / repetitions:9.3f}"
    limits = " ".join(f"{name}={limit}" for name, limit in LIMITS.get(result["job"], {}).items())
    methods = " ".join(f"{name}={count / repetitions:g}" for name, count in result["requests"].items())
    print(f"{row}  {limits:16}{methods}", *result.get("trace", []), sep="\n", flush=True)


def parse_arguments():
    parser = argparse.ArgumentParser(prog="./run bench frameworks", description=__doc__)
    tools_help = f"some of {','.join(TOOLS)} (default efc,juicefs)"
    parser.add_argument("--tools", type=jobs.names_of(TOOLS), default="efc,juicefs", help=tools_help)
    parser.add_argument("--jobs", type=jobs.names_of(JOBS), default=JOBS, help=f"some of {','.join(JOBS)}")
    parser.add_argument("--rtt-ms", type=int, default=100, help="the store's latency (default 100)")
    parser.add_argument("--no-trips", action="store_true", help="leave out the runs without latency")
    parser.add_argument("--requests", action="store_true", help="list the requests of each job")
    parser.add_argument("--limit-s", type=int, default=300, help="kill a job after this long (default 300)")
    parser.add_argument("--json", type=Path, help="also write the results to this file, each as soon as it is known")
    return parser.parse_args()


def main():
    args = parse_arguments()
    isolate()
    bench = Bench(args)
    run = jobs.settings_of(args) | {"repetitions": REPETITIONS, "limits": LIMITS, "results": []}
    titles = f"{'trips':>6}{'requests':>9}{'MiB up':>9}{'MiB down':>9}{'seconds':>9}"
    print(f"{'job':12}{'tool':14}{'result':7}{titles}  {'limits':16}methods", flush=True)
    status = 0
    for job in args.jobs:
        for tool in args.tools:
            result = {"job": job, "tool": tool, "load": round(os.getloadavg()[0], 1)}
            try:
                result |= bench.measure(tool, job)
            except JobFailed as error:
                result["error"] = str(error)
            result["verdict"] = verdict_of(result)
            if result["verdict"] != "ok" and tool != "juicefs":
                status = 1
            show(result)
            run["results"].append(result)
            if args.json:
                args.json.write_text(json.dumps(run, indent=1) + "\n")
    sys.exit(status)


if __name__ == "__main__":
    main()
