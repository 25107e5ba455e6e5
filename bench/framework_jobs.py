"""The programs of `./run bench frameworks`, which starts this file in the environment that has the libraries.

usage: framework_jobs.py run JOB FOLDER REPORT
       framework_jobs.py check JOB FOLDER

A job gets an empty folder, and calls `start` where the measured part begins. Its check runs on another mount.
Each function imports its own libraries, because importing all of them would take longer than most jobs.
"""

import json
import multiprocessing
import os
import sys
import tempfile
import time
from pathlib import Path

from jobs import counters

SCALARS = 100
STEPS = 60
MODEL_MIB = 200
CHECKPOINT_MIB = 64
METRICS = 20


def rows(first, end):
    import pyarrow

    return pyarrow.table({"id": list(range(first, end))})


def run_lance(folder, start):
    import lance

    start()
    lance.write_dataset(rows(0, 1000), folder / "table")
    lance.write_dataset(rows(1000, 2000), folder / "table", mode="append")


def check_lance(folder):
    import lance

    table = lance.dataset(folder / "table")
    assert len(table.versions()) == 2
    assert table.to_table().equals(rows(0, 2000))


def run_delta(folder, start):
    from deltalake import write_deltalake

    start()
    write_deltalake(folder / "table", rows(0, 1000))
    write_deltalake(folder / "table", rows(1000, 2000), mode="append")


def check_delta(folder):
    from deltalake import DeltaTable

    table = DeltaTable(folder / "table")
    assert table.version() == 1
    assert table.to_pyarrow_table().sort_by("id").equals(rows(0, 2000))


def run_icechunk(folder, start):
    import icechunk
    import zarr

    start()
    repository = icechunk.Repository.create(icechunk.local_filesystem_storage(str(folder / "repository")))
    session = repository.writable_session("main")
    array = zarr.create_array(session.store, name="values", shape=(2000,), chunks=(1000,), dtype="int64")
    array[:1000] = range(1000)
    session.commit("The first half")
    session = repository.writable_session("main")
    array = zarr.open_array(session.store, path="values")
    array[1000:] = range(1000, 2000)
    session.commit("The second half")


def check_icechunk(folder):
    import icechunk
    import zarr

    repository = icechunk.Repository.open(icechunk.local_filesystem_storage(str(folder / "repository")))
    # A new repository has a snapshot of its own.
    assert len(list(repository.ancestry(branch="main"))) == 3
    array = zarr.open_array(repository.readonly_session("main").store, path="values", mode="r")
    assert array[:].tolist() == list(range(2000))


def run_zarr(folder, start):
    import zarr

    start()
    root = zarr.open_group(folder / "data.zarr", mode="w")
    array = root.create_array("model/layer/values", shape=(2000,), chunks=(500,), dtype="int64")
    array[:] = range(2000)


def check_zarr(folder):
    import zarr

    root = zarr.open_group(folder / "data.zarr", mode="r")
    assert root["model"]["layer"]["values"][:].tolist() == list(range(2000))


def logged_losses(folder):
    from tensorboard.backend.event_processing.event_accumulator import EventAccumulator

    return EventAccumulator(str(folder)).Reload().Scalars("loss")


def run_tensorboard(folder, start):
    from torch.utils.tensorboard import SummaryWriter

    with SummaryWriter(folder) as writer:
        # Creating the log is not part of a scalar's cost.
        writer.flush()
        start()
        for step in range(SCALARS):
            writer.add_scalar("loss", step, step)
            writer.flush()


def check_tensorboard(folder):
    assert [event.value for event in logged_losses(folder)] == list(range(SCALARS))


def run_lightning(folder, start):
    import lightning
    import torch
    from lightning.pytorch.callbacks import ModelCheckpoint
    from lightning.pytorch.loggers import TensorBoardLogger

    class Model(lightning.LightningModule):
        def __init__(self):
            super().__init__()
            self.layer = torch.nn.Linear(64, 64)

        def training_step(self, batch):
            loss = self.layer(batch).square().mean()
            self.log("loss", loss)
            return loss

        def configure_optimizers(self):
            return torch.optim.Adam(self.parameters())

    batches = torch.utils.data.DataLoader(torch.rand(8 * STEPS, 64), batch_size=8)
    start()
    trainer = lightning.Trainer(
        default_root_dir=folder,
        max_steps=STEPS,
        logger=TensorBoardLogger(folder),
        log_every_n_steps=1,
        callbacks=[ModelCheckpoint(every_n_train_steps=20)],
        enable_progress_bar=False,
    )
    trainer.fit(Model(), batches)


def check_lightning(folder):
    import torch

    version = folder / "lightning_logs/version_0"
    assert [event.step for event in logged_losses(version)] == list(range(STEPS))
    checkpoints = list((version / "checkpoints").iterdir())
    assert len(checkpoints) == 1
    assert torch.load(checkpoints[0])["global_step"] == STEPS


def weights(mib):
    """Returns the same random tensors in every process, of 1 MiB each."""
    import torch

    generator = torch.Generator().manual_seed(1)
    return {f"layer.{number}": torch.rand(1 << 18, generator=generator) for number in range(mib)}


def check_weights(loaded, mib):
    assert len(loaded) == mib
    for name, tensor in weights(mib).items():
        assert tensor.equal(loaded[name]), f"{name} differs"


def run_safetensors(folder, start):
    from safetensors.torch import save_file

    model = weights(MODEL_MIB)
    start()
    save_file(model, folder / "model.safetensors")


def check_safetensors(folder):
    from safetensors.torch import load_file

    check_weights(load_file(folder / "model.safetensors"), MODEL_MIB)


def save_and_rename(folder):
    import torch

    torch.save(weights(CHECKPOINT_MIB), folder / "last.pt.tmp")
    os.replace(folder / "last.pt.tmp", folder / "last.pt")


def run_resume(folder, start):
    import torch

    saver = multiprocessing.get_context("fork").Process(target=save_and_rename, args=(folder,))
    saver.start()
    saver.join()
    assert saver.exitcode == 0, "the save has failed"
    # A restarted job needs at least this long to import PyTorch.
    time.sleep(2)
    start()
    check_weights(torch.load(folder / "last.pt"), CHECKPOINT_MIB)


def check_resume(folder):
    import torch

    check_weights(torch.load(folder / "last.pt"), CHECKPOINT_MIB)


def orbax_state():
    import jax

    return {f"layer{number}": jax.random.normal(jax.random.key(number), (512, 512)) for number in range(8)}


def run_orbax(folder, start):
    import orbax.checkpoint as orbax

    state = orbax_state()
    start()
    with orbax.CheckpointManager(folder) as manager:
        manager.save(1, args=orbax.args.StandardSave(state))
    check_orbax(folder)


def check_orbax(folder):
    import orbax.checkpoint as orbax

    state = orbax_state()
    with orbax.CheckpointManager(folder) as manager:
        restored = manager.restore(manager.latest_step(), args=orbax.args.StandardRestore(state))
    for name, array in state.items():
        assert (restored[name] == array).all(), f"{name} differs"


def mlflow_client(folder):
    # MLflow prefers a database, and refuses a file store without this.
    os.environ["MLFLOW_ALLOW_FILE_STORE"] = "true"
    import mlflow

    return mlflow.MlflowClient((folder / "mlruns").as_uri())


def run_mlflow(folder, start):
    start()
    client = mlflow_client(folder)
    run = client.create_run(client.create_experiment("training")).info.run_id
    for step in range(METRICS):
        client.log_metric(run, "loss", step, step=step)
    client.set_terminated(run)


def check_mlflow(folder):
    client = mlflow_client(folder)
    experiment = client.get_experiment_by_name("training")
    run = client.search_runs([experiment.experiment_id])[0].info
    assert run.status == "FINISHED"
    assert [metric.value for metric in client.get_metric_history(run.run_id, "loss")] == list(range(METRICS))


def measure(job, folder):
    """Returns the seconds of a job's measured part, and the time and the relay's counters at its start."""
    # Libraries import and compile much on first use, which must not count.
    with tempfile.TemporaryDirectory() as local:
        job(Path(local), lambda: None)
    report = {}

    def start():
        report["counters"] = counters()
        report["begun"] = time.time()

    folder.mkdir()
    job(folder, start)
    report["seconds"] = time.time() - report["begun"]
    return report


def main():
    step = sys.argv[1]
    function = globals()[f"{step}_{sys.argv[2]}"]
    folder = Path(sys.argv[3])
    if step == "run":
        Path(sys.argv[4]).write_text(json.dumps(measure(function, folder)))
    else:
        function(folder)


if __name__ == "__main__":
    main()
