"""Kills a PyTorch job with all its loaders at random moments, as a scheduler does.

The arguments are two mounts of one bucket, and the number of runs. After each run, the second mount
must show a whole checkpoint, every line that the run has logged, and no other name.
"""

import contextlib
import ctypes
import itertools
import os
import random
import signal
import sys
import time
from pathlib import Path

import torch
from torch.utils.data import DataLoader
from torch.utils.tensorboard import SummaryWriter

LAYERS = 6
LAYER_BYTES = 1 << 20
PR_SET_CHILD_SUBREAPER = 36


def save(step, path, midway):
    with open(path, "wb") as file:
        # A loader that starts during a save inherits its descriptor.
        midway()
        torch.save({n: torch.full((LAYER_BYTES,), step % 256, dtype=torch.uint8) for n in range(LAYERS)}, file)


def train(top, run, acknowledge):
    os.setpgid(0, 0)
    events = SummaryWriter(top / "events")
    loaders = []
    with open(top / "train.log", "w", buffering=1) as log:
        for step in itertools.count():
            line = f"run {run}, step {step}\n"
            log.write(line)
            os.write(acknowledge, line.encode())
            events.add_scalar("loss", 1.0, step)
            events.flush()
            save(run, top / "last.pt", lambda: loaders.append(iter(DataLoader(range(99), num_workers=2))))
            del loaders[:-1]


def run_and_kill(top, run):
    """Returns what the job has logged for certain."""
    acknowledged, acknowledge = os.pipe()
    job = os.fork()
    if job == 0:
        try:
            train(top, run, acknowledge)
        finally:
            os._exit(1)
    os.close(acknowledge)
    with open(acknowledged) as lines:
        first = lines.readline()
        time.sleep(random.random() * 1.5)
        os.killpg(job, signal.SIGKILL)
        assert os.waitpid(job, 0)[1] == signal.SIGKILL, "the job has ended by itself"
        return first + lines.read()


def check(top, run, logged):
    """Returns the run whose checkpoint is there."""
    assert (top / "train.log").read_text().startswith(logged), f"run {run} has lost lines"
    assert sorted(os.listdir(top)) == ["events", "last.pt", "train.log"], os.listdir(top)
    assert [path.stat().st_size > 0 for path in (top / "events").iterdir()] == [True] * run, "an event file is lost"
    layers = torch.load(top / "last.pt").values()
    runs = {int(value) for layer in layers for value in layer.unique()}
    assert len(runs) == 1 and [len(layer) for layer in layers] == [LAYER_BYTES] * LAYERS, "a torn checkpoint"
    return runs.pop()


def wait_for_uploads(top):
    """Waits until all killed processes have ended, and their files are stored."""
    with contextlib.suppress(ChildProcessError):
        while True:
            os.wait()
    directory = os.open(top, os.O_RDONLY)
    os.fsync(directory)
    os.close(directory)


def main():
    saver, loader = Path(sys.argv[1]), Path(sys.argv[2])
    runs = int(sys.argv[3])
    random.seed(os.environ.get("EFC_SEED"))
    torch.set_num_threads(1)
    ctypes.CDLL(None).prctl(PR_SET_CHILD_SUBREAPER, 1)
    save(0, saver / "last.pt", lambda: None)
    found = [0]
    for run in range(1, runs + 1):
        logged = run_and_kill(saver, run)
        wait_for_uploads(saver)
        found.append(check(loader, run, logged))
        has_saved = logged.count("\n") > 1
        assert found[-1] == run or (found[-1] == found[-2] and not has_saved), f"run {run} has left run {found[-1]}"
    print(f"{len(set(found)) - 1} of {runs} runs have left a new checkpoint, and the others the former one")


main()
