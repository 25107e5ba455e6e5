"""Runs an EFC cluster on several simulated hosts, and prints measured values beside their ideals.

usage: ./run bench pool [SCENARIO...]     (as root; default: all, which takes a quarter of an hour)

Each scenario runs in its own namespaces and leaves nothing behind. POOL_LOGS=DIR keeps the logs.
The exit status is 1 if a value is outside its limit, which the row marks as a GAP.
"""

import os, subprocess, sys, tempfile, time

import scenarios, security
from hosts import EFC, HUB, SCENARIOS, gaps, row, sh, thread


def inside(name):
    sh(f"mount -t tmpfs none /run; mount -t sysfs none /sys; ip link set lo up; ip link add hub type bridge; ip addr add {HUB}/24 dev hub; ip link set hub up")
    os.environ.update(AWS_ACCESS_KEY_ID="efckey", AWS_SECRET_ACCESS_KEY="efcsecret", NO_PROXY="*", no_proxy="*")
    thread(lambda: (time.sleep(600), row("the scenario did not finish; seconds", 600, "", 599), os._exit(1)))
    SCENARIOS[name]()
    os._exit(any(gaps))


def main():
    if sys.argv[1:2] == ["--inside"]: inside(sys.argv[2])
    if set(sys.argv[1:]) - set(SCENARIOS): sys.exit(f"{__doc__}\nscenarios: {' '.join(SCENARIOS)}")
    print(f"{'scenario':11}{'measure':80}{'measured':>9}{'ideal':>7}{'limit':>9}", flush=True)
    failed = False
    for name in sys.argv[1:] or SCENARIOS:
        with tempfile.TemporaryDirectory() as scratch:
            isolate = "setpriv --pdeathsig KILL unshare --mount --net --pid --fork --kill-child --mount-proc".split()
            env = dict(os.environ, EFC_BIN=EFC)
            failed |= subprocess.call([*isolate, sys.executable, "-B", os.path.abspath(sys.argv[0]), "--inside", name], cwd=scratch, env=env) != 0
            if logs := os.environ.get("POOL_LOGS"): sh(f"mkdir -p {logs}/{name} && cd {scratch} && cp --parents */*.log {os.path.abspath(logs)}/{name} || true")
    sys.exit(failed)


main()
