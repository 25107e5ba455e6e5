"""Runs in a pod. Reads, writes and locks in /data, checks every byte, and reports to /out/POD.

All pods increment one counter under a lock, so no value may be reported twice.
"""

import fcntl
import hashlib
import itertools
import os
import pathlib
import random
import socket
import time

POD = socket.gethostname()
HOME = pathlib.Path("/data", POD)
REPORT = open(f"/out/{POD}", "a", buffering=1)
PIECE = 1 << 16


def content(name, size):
    return hashlib.shake_128(f"{POD} {name}".encode()).digest(size)


def read(_):
    at = random.randrange(len(FIXED) - PIECE)
    os.posix_fadvise(KEPT_OPEN, 0, 0, os.POSIX_FADV_DONTNEED)
    assert os.pread(KEPT_OPEN, PIECE, at) == FIXED[at : at + PIECE], "wrong bytes"


def write(step):
    path = HOME / str(step % 10)
    path.write_bytes(content(step, PIECE))
    assert path.read_bytes() == content(step, PIECE), "wrong bytes"


def count(step):
    if os.path.exists("/out/no-locks"):
        return REPORT.write(f"count {POD} {step}\n")
    with open("/data/lock", "a") as lock:
        fcntl.flock(lock, fcntl.LOCK_EX)
        with open(os.open("/data/counter", os.O_RDWR | os.O_CREAT), "r+") as file:
            value = int(file.read() or 0) + 1
            file.seek(0)
            file.write(f"{value:10}")
    REPORT.write(f"count {value}\n")


def attempt(work, *arguments):
    try:
        return work(*arguments)
    except Exception as error:
        REPORT.write(f"error {time.strftime('%T')} {POD} {work.__name__} {error!r}\n")


def prepare():
    HOME.mkdir(exist_ok=True)
    (HOME / "fixed").write_bytes(FIXED)
    return os.open(HOME / "fixed", os.O_RDONLY)


FIXED = content("fixed", 5 << 20)
KEPT_OPEN = attempt(prepare)
for step in itertools.count():
    for work in read, write, count:
        attempt(work, step)
    time.sleep(0.5)
