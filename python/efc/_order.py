"""Finds out which items an iterator will yield next, without advancing it.

Taking an item early would run the sampler's code early. That moves its saved position, draws from
random generators, and misses later changes to the sampler. Most samplers compute their order as a
list and then walk through it, so this module only looks at that list.
"""

from __future__ import annotations

import gc
import numbers
import types
from typing import Any, Iterator, Sequence


class _Indexable:
    """Has the same kind of iterator as a NumPy array."""

    def __getitem__(self, index: int) -> None:
        raise IndexError(index)


_SEQUENCE_ITERATORS = [type(iter(example)) for example in ([], (), range(0), _Indexable())]
_ITERATORS_MAX = 64


class Order:
    """A sequence that an iterator walks through, and the index of the item that it yielded last."""

    def __init__(self, items: Sequence[Any], index: int) -> None:
        self.items = items
        self.index = index

    def remaining(self) -> int:
        return len(self.items) - self.index - 1

    def is_at(self, item: Any) -> bool:
        if not 0 <= self.index < len(self.items):
            return False
        expected = self.items[self.index]
        if expected is item:
            return True
        # Ranges and arrays make a new object for each access.
        return isinstance(item, (numbers.Integral, str)) and type(expected) is type(item) and expected == item


def find(source: Iterator[Any], item: Any) -> Order | None:
    """Returns the sequence from which `source` has just yielded `item`, if there is one."""
    matches = []
    for iterator in _iterators_in(source):
        order = _order_of(iterator)
        if order is not None and getattr(source, "__qualname__", "") == "SubsetRandomSampler.__iter__":
            # This sampler of PyTorch walks through positions in its subset.
            subset = source.gi_frame.f_locals["self"].indices
            order = Order([subset[position] for position in order.items], order.index)
        if order is not None and order.is_at(item):
            matches.append(order)
    return max(matches, key=_likelihood, default=None)


def _likelihood(order: Order) -> tuple[bool, int]:
    """A range is often the counter of an outer loop, which equals the item by chance."""
    return not isinstance(order.items, range), order.remaining()


def _iterators_in(source: Iterator[Any]) -> list[Any]:
    """Returns `source` and the iterators that it uses, directly or through others."""
    found = {id(source): source}
    pending = [source]
    while pending and len(found) < _ITERATORS_MAX:
        holder = pending.pop(0)
        # The iterator of a generator's `for` loop has no name. Only the garbage collector lists it.
        parts = gc.get_referents(holder)
        parts.extend(getattr(holder, "__dict__", {}).values())
        for part in parts:
            # Before Python 3.11, a generator keeps its variables in a separate frame.
            is_relevant = hasattr(type(part), "__next__") or type(part) is types.FrameType
            if is_relevant and id(part) not in found:
                found[id(part)] = part
                pending.append(part)
    return list(found.values())


def _order_of(iterator: Any) -> Order | None:
    if type(iterator).__name__ == "_StatefulRandomSamplerIterator":
        # This iterator of torchdata walks through its list with an index of its own.
        return Order(iterator.perm, iterator.perm_index - 1)
    if type(iterator) not in _SEQUENCE_ITERATORS:
        return None

    # The pickle protocol reveals the sequence and the next index, and copies nothing.
    recipe = iterator.__reduce__()
    if len(recipe) < 3:
        return None  # The iterator has ended.
    items = recipe[1][0]
    next_index = recipe[2]
    if next_index is None:
        # Since Python 3.12, the iterator of a range keeps only the rest of it.
        return Order(range(items.start - items.step, items.stop, items.step), 0)
    if type(items) in (list, tuple, range) or type(items).__name__ == "ndarray":
        return Order(items, next_index - 1)
    # Indexing anything else could run the job's code, as it does for a dataset.
    return None
