"""Runs jobs on the real PyTorch, torchdata, Lightning and accelerate, with and without the wrapper.

DATA names a directory with 400 files on an EFC mount. The tests with two ranks start this file as a
program, once for each rank.
"""

import contextlib
import functools
import itertools
import json
import logging
import os
import socket
import subprocess
import sys
import tempfile
import unittest
import warnings
from pathlib import Path

import efc
import numpy
import torch
from torch.utils import data
from torchdata.stateful_dataloader import StatefulDataLoader
from torchdata.stateful_dataloader import sampler as stateful

PATHS = sorted(Path(os.environ["DATA"]).iterdir())
EVERY_SAMPLE = list(range(400))
BATCH = 10
RANKS = 2
RANK_SECONDS = 150


class Files(data.Dataset):
    def __len__(self):
        return len(PATHS)

    def __getitem__(self, index):
        PATHS[index].read_bytes()
        return index


FILES = Files()


class Batches:
    """Is a custom batch sampler."""

    batch_size = BATCH

    def __len__(self):
        return len(FILES) // BATCH

    def __iter__(self):
        order = torch.randperm(len(FILES), generator=torch.Generator().manual_seed(5))
        yield from order.view(-1, BATCH).tolist()


class Stream(data.IterableDataset):
    def __iter__(self):
        worker = data.get_worker_info()
        yield from range(worker.id, len(FILES), worker.num_workers)


class ReversedBatches(data.BatchSampler):
    def __iter__(self):
        yield from reversed(list(super().__iter__()))


class BareBatches(data.BatchSampler):
    pass


def tensor_elements():
    for index in torch.randperm(400):
        yield int(index)


def array_elements():
    for index in numpy.random.default_rng(1).permutation(400):
        yield int(index)


def tensor_positions():
    order = torch.randperm(400)
    for position in range(400):
        yield order[position].item()


def tensor_slices():
    order = torch.randperm(400)
    for start in range(0, 400, BATCH):
        yield order[start : start + BATCH].tolist()


def tensor_pieces():
    for batch in torch.randperm(400).split(BATCH):
        yield batch.tolist()


def record(job, announces):
    """Runs `job`, which takes a function to wrap its sampler with, and returns its samples."""
    announced = []

    def locate(item):
        indices = item if isinstance(item, list) else [item]
        announced.extend(indices)
        return [PATHS[index] for index in indices]

    def wrap(sampler):
        return efc.announce(sampler, locate) if announces else sampler

    torch.manual_seed(1)
    with warnings.catch_warnings(record=True) as caught:
        warnings.simplefilter("always")
        seen = job(wrap)
    messages = [str(warning.message) for warning in caught]
    return {
        "seen": seen,
        "announced": announced,
        "warnings": [message for message in messages if "efc.announce" in message],
        "next_random": torch.rand(1).item(),
    }


def compare(job):
    return {"plain": record(job, False), "wrapped": record(job, True)}


def samples(batches):
    seen = []
    for batch in batches:
        seen.extend(batch.tolist())
        # A training step draws from the global generator, for example for dropout.
        torch.rand(1)
    return seen


class JobTest(unittest.TestCase):
    def assert_same_job(self, runs):
        """Returns the record of the run with the wrapper."""
        self.assertEqual(runs["wrapped"]["seen"], runs["plain"]["seen"])
        self.assertEqual(runs["wrapped"]["next_random"], runs["plain"]["next_random"])
        return runs["wrapped"]

    def assert_announces_its_samples(self, runs):
        run = self.assert_same_job(runs)
        self.assertEqual(run["announced"], run["seen"])
        self.assertEqual(run["warnings"], [])

    def assert_only_warns(self, runs, cure):
        run = self.assert_same_job(runs)
        self.assertEqual(run["announced"], [])
        self.assertEqual(len(run["warnings"]), 1)
        self.assertIn(cure, run["warnings"][0])


SAMPLERS = {
    "sequential": lambda: data.SequentialSampler(FILES),
    "random": lambda: data.RandomSampler(FILES),
    "own generator": lambda: data.RandomSampler(FILES, generator=torch.Generator().manual_seed(2)),
    "replacement": lambda: data.RandomSampler(FILES, True, generator=torch.default_generator),
    "subset": lambda: data.SubsetRandomSampler(range(100, 400)),
    "weighted": lambda: data.WeightedRandomSampler([1.0] * 400, 400),
    "distributed": lambda: data.DistributedSampler(FILES, 2, 1),
    "NumPy array": lambda: torch.randperm(400).numpy(),
    "stateful random": lambda: stateful.RandomSampler(FILES),
    "stateful distributed": lambda: stateful.StatefulDistributedSampler(FILES, 2, 1),
}


CUSTOM_SAMPLERS = {
    "tensor": lambda: torch.randperm(400),
    "matrix": lambda: torch.randperm(400).view(-1, BATCH).numpy(),
    "tensor subset": lambda: data.SubsetRandomSampler(torch.arange(100, 400)),
    "tensor elements": tensor_elements,
    "array elements": array_elements,
    "tensor positions": tensor_positions,
    "tensor slices": tensor_slices,
    "tensor pieces": tensor_pieces,
    "bare batches": lambda: BareBatches(data.RandomSampler(FILES), BATCH, False),
    "whole batches": lambda: BareBatches(data.RandomSampler(FILES), 7, True),
    "subset batches": lambda: BareBatches(SAMPLERS["subset"](), BATCH, False),
}


class PyTorchTest(JobTest):
    def test_three_items_reveal_the_epoch_with_the_types_of_the_sampler(self):
        for name, make in {**SAMPLERS, **CUSTOM_SAMPLERS}.items():
            with self.subTest(name):
                torch.manual_seed(1)
                expected = [repr(item) for item in make()]
                torch.manual_seed(1)
                located = []
                items = iter(efc.announce(make(), located.append))
                seen = list(itertools.islice(items, 3))
                known = 32 if name == "replacement" else len(expected)
                self.assertEqual([repr(item) for item in located], expected[:known])
                seen.extend(items)
                self.assertEqual([repr(item) for item in seen], expected)
                self.assertEqual([repr(item) for item in located], expected)

    def test_each_sampler_announces_its_epochs(self):
        def job(make, wrap):
            loader = data.DataLoader(FILES, BATCH, sampler=wrap(make()))
            return samples(loader) + samples(loader)

        for name, make in SAMPLERS.items():
            with self.subTest(name):
                self.assert_announces_its_samples(compare(functools.partial(job, make)))

    def test_an_epoch_that_ends_early_does_not_change_the_next(self):
        def job(make, wrap):
            loader = data.DataLoader(FILES, BATCH, sampler=wrap(make()))
            return samples(itertools.islice(loader, 3)) + samples(loader)

        for name, make in SAMPLERS.items():
            with self.subTest(name):
                self.assert_same_job(compare(functools.partial(job, make)))

    def test_a_batch_sampler_keeps_its_exact_type(self):
        def job(wrap):
            batches = wrap(data.BatchSampler(data.RandomSampler(FILES), BATCH, False))
            self.assertIs(type(batches), data.BatchSampler)
            return samples(data.DataLoader(FILES, batch_sampler=batches, num_workers=2))

        self.assert_announces_its_samples(compare(job))

    def test_an_iterable_dataset_reaches_forked_and_spawned_workers(self):
        expected = samples(data.DataLoader(Stream(), BATCH, num_workers=2))
        for method in "fork", "spawn":
            with self.subTest(method):
                stream = efc.announce(Stream(), PATHS.__getitem__)
                loader = data.DataLoader(stream, BATCH, num_workers=2, multiprocessing_context=method)
                self.assertEqual(samples(loader), expected)


def resumed_job(make_options, workers, wrap):
    """Stops in the first epoch. A new loader finishes that epoch, and runs another."""
    first = StatefulDataLoader(FILES, num_workers=workers, **make_options(wrap))
    seen = samples(itertools.islice(first, 7))
    state = first.state_dict()
    # A new process would start with another seed.
    torch.manual_seed(99)
    second = StatefulDataLoader(FILES, num_workers=workers, **make_options(wrap))
    second.load_state_dict(state)
    return seen + samples(second) + samples(second)


class TorchdataTest(JobTest):
    def check_resume(self, make_options, epoch_length):
        for workers in 0, 2:
            with self.subTest(workers=workers):
                runs = compare(functools.partial(resumed_job, make_options, workers))
                run = self.assert_same_job(runs)
                self.assertEqual(len(run["seen"]), 2 * epoch_length)
                self.assertEqual(len(set(run["seen"][:epoch_length])), epoch_length)
                after_resume = run["seen"][7 * BATCH :]
                self.assertEqual(run["announced"][-len(after_resume) :], after_resume)
                self.assertEqual(run["warnings"], [])

    def test_state_on_the_iterator(self):
        def options(wrap):
            return {"batch_size": BATCH, "sampler": wrap(stateful.RandomSampler(FILES))}

        self.check_resume(options, 400)

    def test_state_on_the_sampler(self):
        def options(wrap):
            return {"batch_size": BATCH, "sampler": wrap(stateful.StatefulDistributedSampler(FILES, 2, 1))}

        self.check_resume(options, 200)

    def test_state_in_a_batch_sampler(self):
        def options(wrap):
            return {"batch_sampler": wrap(stateful.BatchSampler(stateful.RandomSampler(FILES), BATCH, False))}

        self.check_resume(options, 400)

    def test_a_sampler_without_state(self):
        def options(wrap):
            return {"batch_size": BATCH, "sampler": wrap(data.DistributedSampler(FILES, 2, 1))}

        self.check_resume(options, 200)


def lightning_jobs():
    import lightning

    logging.getLogger("lightning.pytorch").setLevel(logging.WARNING)

    class Model(lightning.LightningModule):
        def __init__(self, make_loader):
            super().__init__()
            self.layer = torch.nn.Linear(1, 1)
            self.make_loader = make_loader
            self.seen = []

        def train_dataloader(self):
            return self.make_loader()

        def training_step(self, batch):
            self.seen.extend(batch.tolist())
            return self.layer(torch.rand(1)).sum()

        def configure_optimizers(self):
            return torch.optim.SGD(self.parameters(), lr=0.1)

    def fit(make_loader):
        model = Model(make_loader)
        trainer = lightning.Trainer(accelerator="cpu", devices=RANKS, strategy="ddp", max_epochs=2, barebones=True)
        trainer.fit(model)
        return model.seen

    def with_sampler(make, wrap):
        return fit(lambda: data.DataLoader(FILES, BATCH, sampler=wrap(make())))

    def with_batch_sampler(kind, wrap):
        return fit(lambda: data.DataLoader(FILES, batch_sampler=wrap(kind(range(400), BATCH, False))))

    return {
        "distributed": functools.partial(with_sampler, lambda: data.DistributedSampler(FILES)),
        "random": functools.partial(with_sampler, SAMPLERS["random"]),
        "sequential": functools.partial(with_sampler, SAMPLERS["sequential"]),
        "weighted": functools.partial(with_sampler, SAMPLERS["weighted"]),
        # These come last, because their warning appears whenever the sampler is collected.
        "torchdata batches": functools.partial(with_batch_sampler, stateful.BatchSampler),
        "custom batches": functools.partial(with_batch_sampler, ReversedBatches),
    }


def accelerate_jobs():
    import accelerate
    from accelerate.data_loader import SeedableRandomSampler

    def shuffled(wrap):
        return data.DataLoader(FILES, BATCH, sampler=wrap(data.RandomSampler(FILES)))

    def seedable(wrap):
        return data.DataLoader(FILES, BATCH, sampler=wrap(SeedableRandomSampler(FILES, data_seed=3)))

    def custom_batches(wrap):
        return data.DataLoader(FILES, batch_sampler=wrap(Batches()))

    def bare_batches(wrap):
        sampler = data.RandomSampler(FILES, generator=torch.Generator().manual_seed(2))
        return data.DataLoader(FILES, batch_sampler=wrap(BareBatches(sampler, BATCH, False)))

    def inside_custom_batches(wrap):
        return data.DataLoader(FILES, batch_sampler=ReversedBatches(wrap(range(400)), BATCH, False))

    def prepare(loader, **options):
        configuration = accelerate.DataLoaderConfiguration(**options)
        return accelerate.Accelerator(cpu=True, dataloader_config=configuration).prepare(loader)

    def two_epochs(make_loader, wrap, **options):
        # The ranks agree on the order only if accelerate can synchronize the sampler's generator.
        torch.manual_seed(int(os.environ["RANK"]))
        loader = prepare(make_loader(wrap), **options)
        return samples(loader) + samples(loader)

    def skipping(wrap):
        return samples(accelerate.skip_first_batches(prepare(shuffled(wrap)), 7))

    def resumed(wrap):
        first = prepare(seedable(wrap), use_stateful_dataloader=True)
        seen = samples(itertools.islice(first, 7))
        second = prepare(seedable(wrap), use_stateful_dataloader=True)
        second.load_state_dict(first.state_dict())
        return seen + samples(second)

    return {
        "shuffled": functools.partial(two_epochs, shuffled),
        "split": functools.partial(two_epochs, shuffled, split_batches=True),
        "seedable": functools.partial(two_epochs, seedable),
        "replaced": functools.partial(two_epochs, shuffled, use_seedable_sampler=True, data_seed=3),
        "custom batches": functools.partial(two_epochs, custom_batches),
        "split custom batches": functools.partial(two_epochs, custom_batches, split_batches=True),
        "bare batches": functools.partial(two_epochs, bare_batches),
        "inside custom batches": functools.partial(two_epochs, inside_custom_batches),
        "skipping": skipping,
        "resumed": resumed,
    }


def run_ranks(framework):
    """Returns the records of each rank, by the name of the job."""
    with contextlib.ExitStack() as stack:
        directory = Path(stack.enter_context(tempfile.TemporaryDirectory()))
        # This socket keeps others from being given the port. Rank 0 can still listen on it.
        reservation = stack.enter_context(socket.socket())
        reservation.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
        reservation.bind(("127.0.0.1", 0))
        processes = []
        for rank in range(RANKS):
            environment = {
                **os.environ,
                "MASTER_ADDR": "127.0.0.1",
                "MASTER_PORT": str(reservation.getsockname()[1]),
                "GLOO_SOCKET_IFNAME": "lo",
                "OMP_NUM_THREADS": "1",
                "WORLD_SIZE": str(RANKS),
                "LOCAL_WORLD_SIZE": str(RANKS),
                "RANK": str(rank),
                "LOCAL_RANK": str(rank),
            }
            command = [sys.executable, "-B", __file__, framework, directory / str(rank)]
            process = stack.enter_context(subprocess.Popen(command, env=environment))
            stack.callback(process.kill)
            processes.append(process)
        for process in processes:
            if process.wait(RANK_SECONDS) != 0:
                raise AssertionError(f"a rank of {framework} has failed")
        return [json.loads((directory / str(rank)).read_text()) for rank in range(RANKS)]


class TwoRanksTest(JobTest):
    def assert_first_epoch_is_complete(self, name):
        seen = []
        for rank in self.ranks:
            seen.extend(rank[name]["wrapped"]["seen"][: len(FILES) // RANKS])
        self.assertEqual(sorted(seen), EVERY_SAMPLE)

    def assert_each_announces_its_share(self, name):
        self.assert_first_epoch_is_complete(name)
        for rank in self.ranks:
            self.assert_announces_its_samples(rank[name])

    def assert_each_only_warns(self, name, cure):
        for rank in self.ranks:
            self.assert_only_warns(rank[name], cure)


class LightningTest(TwoRanksTest):
    @classmethod
    def setUpClass(cls):
        cls.ranks = run_ranks("lightning")

    def test_a_distributed_sampler_is_not_divided_again(self):
        self.assert_each_announces_its_share("distributed")

    def test_a_replaced_sampler_causes_a_warning(self):
        for name in "random", "sequential":
            self.assert_first_epoch_is_complete(name)
            self.assert_each_only_warns(name, "Pass a DistributedSampler")

    def test_a_sampler_that_lightning_divides_causes_a_warning(self):
        self.assert_each_only_warns("weighted", "Pass a DistributedSampler")

    def test_a_batch_sampler_can_be_built_again(self):
        for name in "torchdata batches", "custom batches":
            with self.subTest(name):
                self.assert_first_epoch_is_complete(name)
                for rank in self.ranks:
                    self.assert_same_job(rank[name])


class AccelerateTest(TwoRanksTest):
    @classmethod
    def setUpClass(cls):
        cls.ranks = run_ranks("accelerate")

    def test_a_rank_announces_only_its_own_share(self):
        for name in "shuffled", "split", "seedable", "custom batches", "split custom batches":
            with self.subTest(name):
                self.assert_each_announces_its_share(name)

    def test_a_replaced_sampler_causes_a_warning(self):
        self.assert_first_epoch_is_complete("replaced")
        self.assert_each_only_warns("replaced", "SeedableRandomSampler")

    def test_a_subclass_of_the_batch_sampler_announces_the_share(self):
        self.assert_each_announces_its_share("bare batches")

    def test_an_unknown_share_causes_a_warning(self):
        self.assert_each_only_warns("inside custom batches", "Pass that batch sampler")

    def test_skipped_batches_are_not_announced(self):
        for rank in self.ranks:
            self.assertEqual(len(rank["skipping"]["wrapped"]["seen"]), 200 - 7 * BATCH)
            self.assert_announces_its_samples(rank["skipping"])

    def test_a_stateful_loader_resumes(self):
        self.assert_first_epoch_is_complete("resumed")
        for rank in self.ranks:
            run = self.assert_same_job(rank["resumed"])
            self.assertEqual(set(run["announced"]), set(run["seen"]))


def run_rank(framework, output):
    jobs = lightning_jobs() if framework == "lightning" else accelerate_jobs()
    records = {name: compare(job) for name, job in jobs.items()}
    Path(output).write_text(json.dumps(records))
    torch.distributed.barrier()
    torch.distributed.destroy_process_group()


if __name__ == "__main__":
    run_rank(*sys.argv[1:])
