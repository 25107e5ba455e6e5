"""Runs a benchmark in namespaces, which take all its processes and mounts with them however it ends."""

import os
import subprocess
import sys
import tempfile

ISOLATE = "setpriv --pdeathsig KILL unshare --mount --net --pid --fork --kill-child --mount-proc".split()


def isolate():
    """Runs this program again in new namespaces, and returns only there. TMPDIR is removed afterwards."""
    if os.getpid() != 1:
        with tempfile.TemporaryDirectory(dir="/var/tmp") as scratch:
            sys.exit(subprocess.call([*ISOLATE, sys.executable, "-B", *sys.argv], env=os.environ | {"TMPDIR": scratch}))
