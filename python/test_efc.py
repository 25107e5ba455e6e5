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


SHUFFLED = random.Random(1).sample(range(200), 200)
BATCHES = [SHUFFLED[start : start + 8] for start in range(0, 200, 8)]


def by_position(order, start=0):
    position = start
    while position < len(order):
        yield order[position]
        position += 1


def through_table(positions, table):
    for position in positions:
        yield table[position]


def sliced_batches(order, rank=0, ranks=1):
    for number in range(rank, (len(order) + 7) // 8, ranks):
        yield order[number * 8 : (number + 1) * 8]


def appended_batches(indices):
    batch = []
    for index in indices:
        batch.append(index)
        if len(batch) == 8:
            yield batch
            batch = []
    if batch:
        yield batch


def late_batches(indices):
    """Notices that a batch is full only when it has taken the next index."""
    batch = []
    for index in indices:
        if len(batch) == 8:
            yield batch
            batch = []
        batch.append(index)
    yield batch


def epochs(count, length=200):
    for epoch in range(count):
        yield from random.Random(epoch).sample(range(length), length)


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

    def assert_predicts(self, make, first_window):
        """An item is also announced when it is taken, so only the first window shows foresight."""
        self.located.clear()
        expected = list(make())
        wrapped = self.announce(make())
        seen = take(wrapped, 3)
        self.assertEqual(self.located, expected[:first_window])
        self.assertEqual(seen + list(wrapped), expected)
        self.assertEqual(self.located, expected)
        self.assertEqual(self.warnings, [])

    def test_items_that_are_taken_by_position_are_predicted(self):
        self.assert_predicts(lambda: by_position(SHUFFLED), 200)
        self.assert_predicts(lambda: by_position(SHUFFLED, 150), 50)
        self.assert_predicts(lambda: by_position(range(10**6), 10**6 - 50), 50)
        self.assert_predicts(lambda: through_table(SHUFFLED, [str(n) for n in range(200)]), 200)

    def test_batches_that_are_cut_from_a_list_are_predicted(self):
        self.assert_predicts(lambda: sliced_batches(SHUFFLED), 25)
        self.assert_predicts(lambda: sliced_batches(SHUFFLED, 1, 2), 12)
        self.assert_predicts(lambda: appended_batches(SHUFFLED), 25)
        self.assert_predicts(lambda: appended_batches(range(200)), 25)
        self.assert_predicts(lambda: late_batches(SHUFFLED), 25)
        self.assert_predicts(lambda: by_position(BATCHES), 25)

    def test_a_batch_may_be_short_or_span_two_lists(self):
        self.assert_predicts(lambda: sliced_batches(SHUFFLED[:99]), 12)
        self.assert_predicts(lambda: appended_batches(epochs(3, 99)), 12)

    def test_a_rank_that_strides_through_epochs_announces_only_its_own_items(self):
        self.assert_predicts(lambda: itertools.islice(epochs(3), 0, None, 2), 100)
        self.assert_predicts(lambda: itertools.islice(epochs(3), 2, None, 3), 66)

    def test_sequences_that_begin_alike_cause_no_wrong_announcement(self):
        with_gap = [*range(50), *range(60, 210)]
        self.assert_predicts(lambda: through_table(range(200), with_gap), 50)

    def test_items_of_mixed_types_are_located_as_they_are(self):
        self.assert_predicts(lambda: iter([(1, 2), [3, 4], 5, [(6,), [7]]]), 4)

    def test_short_lists_do_not_end_the_announcements(self):
        lists = [[n, n + 1] for n in range(0, 20, 2)] + [SHUFFLED]
        wrapped = self.announce(itertools.chain.from_iterable(lists))
        seen = take(wrapped, 23)
        self.assertEqual(self.located, seen[:20] + SHUFFLED)
        self.assertEqual(self.warnings, [])

    def test_items_that_are_computed_cause_a_warning(self):
        wrapped = self.announce(f"/data/{index}" for index in SHUFFLED)
        self.assertEqual(list(wrapped), [f"/data/{index}" for index in SHUFFLED])
        self.assertEqual(self.located, [])
        self.assert_one_warning("Pass a list")

    def test_a_path_that_does_not_exist_causes_a_warning(self):
        self.assertEqual(list(efc.announce(SHUFFLED, lambda index: f"/no/such/mount/{index}")), SHUFFLED)
        self.assert_one_warning("does not exist")

    def test_a_handle_closes_after_the_exit_has_cleared_its_module(self):
        before = descriptors()
        handle = efc._Handle(b"/")
        with mock.patch("efc.os", None):
            handle.close()
        self.assertEqual(descriptors(), before)

    def test_the_search_runs_no_code_of_the_job(self):
        calls = []

        class Spy(list):
            def record(self, *args):
                calls.append(args)

            __len__ = __getitem__ = __eq__ = __iter__ = __getattribute__ = record

        def sampler(dataset, others):
            yield from SHUFFLED

        self.assert_predicts(lambda: sampler(Spy(SHUFFLED), [Spy()] * 200), 200)
        self.assertEqual(calls, [])

    def test_a_huge_sequence_is_not_searched(self):
        def sampler(dataset, endless):
            yield from epochs(20, 10)

        self.assert_predicts(lambda: sampler(range(10**15, 0, -1), range(10**30)), 10)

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
