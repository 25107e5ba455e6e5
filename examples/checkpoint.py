"""Trains a sharded model for a few steps, and saves each step with torch.distributed.checkpoint.

Start it with torchrun. It first resumes from the newest complete checkpoint, which any number of ranks may have
saved, and checks that the model and the optimizer came back bit for bit.
"""

import argparse
import pathlib
import zlib

import torch
import torch.distributed as dist
import torch.distributed.checkpoint as dcp
from torch.distributed.checkpoint.state_dict import get_state_dict, set_state_dict
from torch.distributed.device_mesh import init_device_mesh
from torch.distributed.fsdp import fully_shard

WIDTH = 1024
LAYERS = 4


def report(message):
    """Prints a message once for all ranks."""
    if dist.get_rank() == 0:
        print(message, flush=True)


def checksum(model, optimizer):
    """Returns a checksum of the weights and their moments that does not depend on the number of ranks."""
    result = 0
    for weight in model.parameters():
        for tensor in [weight.detach(), optimizer.state[weight]["exp_avg"], optimizer.state[weight]["exp_avg_sq"]]:
            result = zlib.crc32(tensor.full_tensor().numpy(), result)
    return result


def state_of(model, optimizer):
    """Returns this rank's part of the state, in the form that is both saved and loaded into."""
    weights, moments = get_state_dict(model, optimizer)
    return {"model": weights, "optimizer": moments}


def resume(directory, model, optimizer):
    """Loads the newest complete checkpoint, and returns its step. Returns 0 if there is none."""
    # PyTorch writes .metadata last, so a checkpoint without it was interrupted.
    steps = [int(path.parent.name.removeprefix("step-")) for path in directory.glob("step-*/.metadata")]
    if not steps:
        return 0
    step = max(steps)
    state = {**state_of(model, optimizer), "checksum": 0}
    dcp.load(state, checkpoint_id=directory / f"step-{step}")
    set_state_dict(model, optimizer, model_state_dict=state["model"], optim_state_dict=state["optimizer"])
    if checksum(model, optimizer) != state["checksum"]:
        raise SystemExit(f"step {step} differs from what was saved")
    report(f"loaded step {step} on {dist.get_world_size()} ranks, and its checksum matches")
    return step


def main():
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("directory", type=pathlib.Path)
    parser.add_argument("--steps", type=int, default=2, help="steps to train and save (default: %(default)s)")
    parser.add_argument("--async-save", action="store_true", help="write each checkpoint during the next step")
    args = parser.parse_args()

    dist.init_process_group("gloo")
    # A save in the background needs its own group, or its messages would mix with those of the training.
    savers = dist.new_group(backend="gloo")
    torch.manual_seed(0)
    model = torch.nn.Sequential(*(torch.nn.Linear(WIDTH, WIDTH) for _ in range(LAYERS)))
    fully_shard(model, mesh=init_device_mesh("cpu", (dist.get_world_size(),)))
    optimizer = torch.optim.Adam(model.parameters())

    start, pending = resume(args.directory, model, optimizer), None
    for step in range(start + 1, start + args.steps + 1):
        model(torch.randn(8, WIDTH)).square().mean().backward()
        optimizer.step()
        optimizer.zero_grad()
        state = {**state_of(model, optimizer), "checksum": checksum(model, optimizer)}
        if pending:
            pending.result()
        path = args.directory / f"step-{step}"
        report(f"saving {path}")
        if args.async_save:
            pending = dcp.async_save(state, checkpoint_id=path, process_group=savers)
        else:
            dcp.save(state, checkpoint_id=path, process_group=savers)
    if pending:
        pending.result()
    dist.destroy_process_group()


if __name__ == "__main__":
    main()
