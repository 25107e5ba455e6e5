"""Runs an EFC cluster on several simulated hosts, and prints measured values beside their ideals.

usage: ./run bench pool [SCENARIO...]     (as root; default: all, which takes a quarter of an hour)
       ./run bench seeds [EXPERIMENT...]  (reproduces the experiments that EFC's sources have published)

Each scenario runs in its own namespaces and leaves nothing behind. POOL_LOGS=DIR keeps the logs.
The exit status is 1 if a value is outside its limit, which the row marks as a GAP or as MISSED.
"""

import os, subprocess, sys, tempfile, time

import scenarios, security, seeds, small_files, teams
from hosts import EFC, ISOLATE, SCENARIOS, gaps, row, sh, start_hub, thread


def inside(name):
    start_hub()
    thread(lambda: (time.sleep(600), row("the scenario did not finish; seconds", 600, "", 599), os._exit(1)))
    (SCENARIOS | seeds.EXPERIMENTS)[name]()
    os._exit(any(gaps))


def main():
    if sys.argv[1:2] == ["--inside"]: inside(sys.argv[2])
    names, known = sys.argv[1:], SCENARIOS
    header = f"{'scenario':11}{'measure':80}{'measured':>9}{'ideal':>7}{'limit':>9}"
    if names[:1] == ["--seeds"]: names, known, header = names[1:], seeds.EXPERIMENTS, seeds.HEADER
    if set(names) - set(known): sys.exit(f"{__doc__}\nscenarios: {' '.join(known)}")
    print(header, flush=True)
    failed = False
    for name in names or known:
        with tempfile.TemporaryDirectory() as scratch:
            env = dict(os.environ, EFC_BIN=EFC)
            failed |= subprocess.call([*ISOLATE, sys.executable, "-B", os.path.abspath(sys.argv[0]), "--inside", name], cwd=scratch, env=env) != 0
            if logs := os.environ.get("POOL_LOGS"): sh(f"mkdir -p {logs}/{name} && cd {scratch} && cp --parents */*.log {os.path.abspath(logs)}/{name} || true")
    sys.exit(failed)


main()
