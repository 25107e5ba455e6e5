"""Tests the wrapper. DATA names a directory with files, on an EFC mount or elsewhere."""

import copy
import itertools
import os
import pickle
import unittest
import warnings
from pathlib import Path

import efc

PATHS = sorted(Path(os.environ["DATA"]).iterdir())


class Sampler:
    epoch = 0

    def set_epoch(self, epoch):
        self.epoch = epoch

    def state_dict(self):
        return {}

    def __len__(self):
        return len(PATHS)

    def __iter__(self):
        return ((n + self.epoch) % len(PATHS) for n in range(len(PATHS)))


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
            self.assertFalse(hasattr(wrapped, "state_dict"))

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
        places = ((PATHS[n % len(PATHS)], n << 12, 1) for n in itertools.count())
        self.assertEqual(sum(1 for _ in itertools.islice(efc.announce(places), 5000)), 5000)
        self.assertEqual(list(efc.announce(PATHS)), PATHS)
        self.assertEqual(descriptors(), before)
