"""Overwrites a checkpoint with real libraries, and kills them at random moments.

The arguments are two mounts of one bucket. After each kill, the second mount must load the former
checkpoint or the new one.
"""

import os
import random
import signal
import sys
import time

import h5py
import numpy
import safetensors.numpy
import torch

ROUNDS = 50
ARRAYS = 6
ARRAY_BYTES = 1 << 20


def save_h5(arrays, path):
    with h5py.File(path, "w") as file:
        for name, array in arrays.items():
            file[name] = array


def load_h5(path):
    with h5py.File(path, "r") as file:
        return {name: file[name][:] for name in file}


def load_npz(path):
    with numpy.load(path) as file:
        return dict(file)


def save_torch(arrays, path):
    torch.save({name: torch.from_numpy(array) for name, array in arrays.items()}, path)


FORMATS = {
    "last.pt": (save_torch, lambda path: {name: tensor.numpy() for name, tensor in torch.load(path).items()}),
    "last.safetensors": (safetensors.numpy.save_file, safetensors.numpy.load_file),
    "last.npz": (lambda arrays, path: numpy.savez(path, **arrays), load_npz),
    "last.h5": (save_h5, load_h5),
}


def save_in_child(save, path, step, patience):
    """Saves the checkpoint of `step`, and kills the saver after `patience` seconds, if that is set."""
    arrays = {f"layer{n}": numpy.full(ARRAY_BYTES, step, "u1") for n in range(ARRAYS)}
    begun = time.monotonic()
    child = os.fork()
    if child == 0:
        save(arrays, path)
        os._exit(0)
    if patience is not None:
        time.sleep(patience)
        os.kill(child, signal.SIGKILL)
    _, status = os.waitpid(child, 0)
    assert status in (0, signal.SIGKILL), f"{path}: the save of step {step} has ended with status {status}"
    return status == 0, time.monotonic() - begun


def step_of(arrays):
    steps = {int(value) for array in arrays.values() for value in numpy.unique(array)}
    assert len(arrays) == ARRAYS and all(array.size == ARRAY_BYTES for array in arrays.values()), "a torn checkpoint"
    assert len(steps) == 1, f"a checkpoint mixes the steps {steps}"
    return steps.pop()


saver, loader = sys.argv[1:]
random.seed(os.environ.get("EFC_SEED"))
for name, (save, load) in FORMATS.items():
    _, duration = save_in_child(save, f"{saver}/{name}", 1, None)
    loaded = [1]
    for step in range(2, 2 + ROUNDS):
        # Most of a save's time goes into its upload, so the early moments get more weight.
        has_ended, _ = save_in_child(save, f"{saver}/{name}", step, duration * 1.5 * random.random() ** 2)
        found = step_of(load(f"{loader}/{name}"))
        assert found == step or found == loaded[-1] and not has_ended, f"{name}: step {step} has left step {found}"
        loaded.append(found)
    new = len(set(loaded)) - 1
    print(f"{name}: {ROUNDS - new} times the former checkpoint, {new} times the new one")
    assert 0 < new < ROUNDS, "the kills have all come too early or too late"
