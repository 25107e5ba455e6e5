"""Tests the wrapper. DATA names a directory with files, on an EFC mount or elsewhere."""

import copy
import itertools
import os
import pickle
import random
import unittest
import warnings
from collections.abc import Iterator, Sized
from pathlib import Path
from unittest import mock

import efc

PATHS = sorted(Path(os.environ["DATA"]).iterdir())


class Sampler:
    epoch = 0

    def set_epoch(self, epoch):
        self.epoch = epoch

    def __len__(self):
        return len(PATHS)

    def __iter__(self):
        return iter([(n + self.epoch) % len(PATHS) for n in range(len(PATHS))])


class Resumable:
    """Keeps its position on the sampler, and continues from there in the next iteration."""

    def __init__(self):
        self.done = 0

    def __iter__(self):
        order = random.Random(1).sample(range(100), 100)
        for index in order[self.done :]:
            self.done += 1
            yield index

    def state_dict(self):
        return {"done": self.done}

    def load_state_dict(self, state):
        self.done = state["done"]


class Cursor:
    """Is an iterator that keeps its own state, and walks through no list."""

    def __init__(self):
        self.done = 0

    def __iter__(self):
        return self

    def __next__(self):
        if self.done == 100:
            raise StopIteration
        self.done += 1
        return self.done * 7 % 100

    def state_dict(self):
        return {"done": self.done}

    def load_state_dict(self, state):
        self.done = state["done"]


class MakesIterators:
    def __init__(self, make):
        self.make = make

    def __iter__(self):
        return self.make()


def take(items, count):
    return list(itertools.islice(items, count))


def descriptors():
    return len(os.listdir("/proc/self/fd"))


class WrapperTest(unittest.TestCase):
    def test_the_version_is_that_of_the_program(self):
        self.assertEqual(efc.__version__, os.environ["VERSION"])

    def test_a_sampler_keeps_its_items_its_length_and_its_epochs(self):
        for ahead in 1, 7, 1024:
            plain, wrapped = Sampler(), efc.announce(Sampler(), PATHS.__getitem__, ahead=ahead)
            for epoch in range(3):
                plain.set_epoch(epoch), wrapped.set_epoch(epoch)
                self.assertEqual((list(wrapped), len(wrapped), wrapped.epoch), (list(plain), len(plain), epoch))
            for clone in pickle.loads(pickle.dumps(wrapped)), copy.deepcopy(wrapped):
                self.assertEqual(list(clone), list(plain))

    def test_any_place_is_yielded_as_it_is(self):
        odd = [PATHS[0].parent / name for name in ("no/such", "a\tb", "a\nb", "x" * 20_000, "\udcff", "..")]
        items = [*odd, None, [], "", os.fsencode(PATHS[1]), (PATHS[2], 1, 2), [PATHS[3], (str(PATHS[4]), 0, 0)], "/dev/null"]
        self.assertEqual(list(efc.announce(items)), items)

    def test_an_error_of_the_source_comes_after_its_items(self):
        def failing():
            yield from PATHS[:3]
            raise KeyError

        seen = []
        with self.assertRaises(KeyError):
            seen.extend(efc.announce(failing()))
        self.assertEqual(seen, PATHS[:3])

    def test_an_error_of_locate_loses_no_item(self):
        with warnings.catch_warnings(record=True):
            self.assertEqual(list(efc.announce(range(200), PATHS.__getitem__)), list(range(200)))

    def test_an_endless_source_that_is_never_read_leaves_nothing_open(self):
        before = descriptors()
        chunk = [(PATHS[n % len(PATHS)], n << 12, 1) for n in range(2000)]
        places = itertools.chain.from_iterable(itertools.repeat(chunk))
        self.assertEqual(sum(1 for _ in itertools.islice(efc.announce(places), 5000)), 5000)
        self.assertEqual(list(efc.announce(PATHS)), PATHS)
        self.assertEqual(descriptors(), before)


class StandInTest(unittest.TestCase):
    """Checks that a job cannot tell the wrapper from its sampler."""

    def setUp(self):
        # The wrapper announces only if the host has a mount, wherever DATA is.
        mounts = mock.patch("efc._mounts", return_value={b"/no/such/mount": True})
        self.mounts = mounts.start()
        self.addCleanup(mounts.stop)
        catcher = warnings.catch_warnings(record=True)
        self.warnings = catcher.__enter__()
        self.addCleanup(catcher.__exit__, None, None, None)
        warnings.simplefilter("always")
        self.located = []

    def announce(self, items, **options):
        return efc.announce(items, self.located.append, **options)

    def assert_one_warning(self, text):
        self.assertEqual(len(self.warnings), 1)
        self.assertIn(text, str(self.warnings[0].message))

    def test_it_has_the_class_and_only_the_methods_of_the_sampler(self):
        wrapped = self.announce(Resumable())
        self.assertIsInstance(wrapped, Resumable)
        self.assertIs(type(type(wrapped)()), Resumable)
        self.assertNotIsInstance(wrapped, (Sized, Iterator))
        self.assertFalse(hasattr(iter(wrapped), "state_dict"))
        self.assertEqual(self.announce([5, 6])[1], 6)

    def test_attributes_are_those_of_the_sampler(self):
        sampler = Sampler()
        wrapped = self.announce(sampler)
        wrapped._seed = 3
        self.assertEqual(vars(sampler), {"_seed": 3})
        self.assertEqual(wrapped._seed, 3)
        del wrapped._seed
        self.assertEqual(vars(wrapped), {})

    def test_the_state_of_a_sampler_is_that_of_the_job_while_reads_are_announced(self):
        expected = list(Resumable())
        first = self.announce(Resumable())
        seen = take(first, 30)
        self.assertEqual(self.located, expected)
        self.assertEqual(first.state_dict(), {"done": 30})

        self.located.clear()
        second = self.announce(Resumable())
        second.load_state_dict(first.state_dict())
        self.assertEqual(seen + list(second), expected)
        self.assertEqual(self.located, expected[30:])

    def test_the_state_of_an_iterator_is_that_of_the_job(self):
        wrapped = self.announce(MakesIterators(Cursor))
        first = iter(wrapped)
        seen = take(first, 30)
        second = iter(wrapped)
        second.load_state_dict(first.state_dict())
        self.assertEqual(seen + list(second), list(Cursor()))
        self.assertEqual(self.located, [])
        self.assert_one_warning("Pass a list")

    def test_an_interrupted_loop_loses_no_item(self):
        for make in Resumable, Cursor, lambda: iter(range(100)):
            wrapped = self.announce(make())
            self.assertEqual(take(wrapped, 30) + list(wrapped), list(make()))

    def test_a_random_generator_that_the_loop_shares_keeps_its_order(self):
        def shuffles():
            for _ in range(5):
                yield from random.sample(range(100), 10)

        def train(sampler):
            random.seed(1)
            return [(index, random.random()) for index in sampler]

        expected = train(shuffles())
        self.assertEqual(train(self.announce(shuffles())), expected)
        self.assertEqual(self.located, [index for index, _ in expected])

    def test_a_change_during_the_epoch_takes_effect_at_once(self):
        banned = set()
        wrapped = self.announce(index for index in range(10) if index not in banned)
        self.assertEqual(take(wrapped, 2), [0, 1])
        banned.update([2, 5])
        self.assertEqual(list(wrapped), [3, 4, 6, 7, 8, 9])
        self.assert_one_warning("Pass a list")

    def test_the_announcements_stay_a_bounded_distance_ahead(self):
        for index in self.announce(range(1000), ahead=100):
            self.assertGreaterEqual(len(self.located), min(1000, index + 75))
            self.assertLessEqual(len(self.located), index + 101)
        self.assertEqual(self.located, list(range(1000)))

    def test_an_iterator_inside_an_item_is_not_used_up(self):
        (item,) = efc.announce([[iter(PATHS)]])
        self.assertEqual(list(item[0]), PATHS)

    def test_a_copy_has_its_own_state_and_announces(self):
        for duplicate in copy.copy, copy.deepcopy:
            self.located.clear()
            wrapped = self.announce(Resumable())
            self.assertEqual(list(duplicate(wrapped)), self.located)
            self.assertEqual(wrapped.done, 0)

    def test_a_lambda_does_not_prevent_pickling(self):
        wrapped = efc.announce(Sampler(), lambda index: None)
        self.assertEqual(list(pickle.loads(pickle.dumps(wrapped))), list(Sampler()))
        self.assert_one_warning("cannot be pickled")

    def test_a_sampler_that_was_replaced_causes_a_warning(self):
        self.announce(Sampler())
        self.assert_one_warning("never iterated")

    def test_nothing_is_located_on_a_host_without_a_mount(self):
        self.mounts.return_value = {b"/": False}
        for make in Resumable, Cursor:
            self.assertEqual(list(self.announce(make())), list(make()))
        self.assertEqual(self.located, [])
        self.assertEqual(self.warnings, [])
