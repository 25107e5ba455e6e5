"""Finds and reads the sequences that an iterator holds, and runs none of the job's code for that.

Only exact types count, because a subclass could do anything when it is indexed or compared. No
sequence is searched or copied, so the cost does not depend on the size of the dataset.
"""

from __future__ import annotations

import gc
import itertools
import sys
import types
from typing import Any, Iterator

#: Stands for an item that cannot be predicted.
UNKNOWN = object()


class _Indexable:
    """Has the same kind of iterator as a NumPy array."""

    def __getitem__(self, index: int) -> None:
        raise IndexError(index)


_SEQUENCE_ITERATORS = [type(iter(example)) for example in ([], (), range(0), _Indexable())]
_SCALARS = (int, str, bytes)
_HOLDERS_MAX = 64
_ATTRIBUTES_MAX = 64
_SEQUENCES_MAX = 32


class Walk:
    """A sequence that a sampler may be walking through, and numbers that may say where it is."""

    def __init__(
        self, items: Any, counters: set[int], iterator: Any = None, table: Any = None
    ) -> None:
        self.items = items
        self.counters = counters
        self.iterator = iterator
        # If there is a table, the items are positions in it, as in a SubsetRandomSampler.
        self.table = table
        self.identity = (id(items if iterator is None else iterator), id(table))

    def starts(self, width: int) -> set[int]:
        """Returns where the last `width` elements that the sampler took may begin."""
        if self.iterator is not None:
            (next_index,) = self.counters
            if width == 1:
                return {next_index - 1}
            # A batch sampler may already have taken the first element of its next batch.
            return {next_index - width, next_index - width - 1}
        # A variable may count elements or batches, and may already point to the next one.
        starts = set()
        for counter in self.counters:
            starts.update([counter, counter - width, counter * width, (counter - 1) * width])
        return starts

    def read(self, index: int, width: int | None) -> Any:
        """Returns one element or `width` of them. A sampler may drop or fill a shorter batch."""
        if index < 0 or index + (width or 1) > len(self.items):
            return UNKNOWN
        if width is None:
            element = self.items[index]
            return element if self.table is None else self.look_up(element)
        batch = self.items[index : index + width]
        return batch if self.table is None else [self.look_up(element) for element in batch]

    def look_up(self, element: Any) -> Any:
        position = _scalar(element)
        if type(position) is int and 0 <= position < len(self.table):
            return self.table[position]
        return UNKNOWN


def walks(source: Iterator[Any], width: int) -> Iterator[Walk]:
    """Yields each way in which `source` may have come to its last `width` elements."""
    values = _values_in(source)
    counters = {value for value in values if type(value) is int}
    sequences = [value for value in values if is_sequence(value)][:_SEQUENCES_MAX]
    for value in values:
        if type(value) not in _SEQUENCE_ITERATORS:
            continue
        items, next_index = _position_of(value, width)
        if is_sequence(items):
            yield Walk(items, {next_index}, value)
            for table in sequences:
                yield Walk(items, {next_index}, value, table)
    for items in sequences:
        yield Walk(items, counters)


def _position_of(iterator: Any, width: int) -> tuple[Any, int]:
    # The pickle protocol reveals the sequence and the next index, and copies nothing.
    recipe = iterator.__reduce__()
    if len(recipe) < 3:
        return None, 0  # The iterator has ended.
    items = recipe[1][0]
    next_index = recipe[2]
    if next_index is None:
        # Since Python 3.12, the iterator of a range keeps only the rest of it.
        return range(items.start - width * items.step, items.stop, items.step), width
    return items, next_index


def _values_in(source: Iterator[Any]) -> list[Any]:
    """Returns `source`, the iterators that it uses, their variables, and the attributes of all."""
    found = {id(source): source}
    holders = [source]
    for holder in itertools.islice(holders, _HOLDERS_MAX):
        if type(holder) in _SEQUENCE_ITERATORS:
            continue
        # The iterator of a generator's `for` loop has no name. Only the garbage collector lists it.
        variables = gc.get_referents(holder) + _attributes(holder)
        parts = list(variables)
        for variable in variables:
            parts.extend(_attributes(variable))
        for part in parts:
            if id(part) not in found:
                found[id(part)] = part
                if _is_holder(part):
                    holders.append(part)
    return list(found.values())


def _is_holder(value: Any) -> bool:
    # A closure keeps its variables in cells. Before Python 3.11, a generator has a separate frame.
    return hasattr(type(value), "__next__") or type(value) in (types.CellType, types.FrameType)


def _attributes(value: Any) -> list[Any]:
    if issubclass(type(value), (type, types.ModuleType, types.FunctionType)):
        return []
    # `vars` would run a `__getattribute__` or a property of the job.
    for base in type(value).__mro__:
        descriptor = vars(base).get("__dict__")
        if type(descriptor) is types.GetSetDescriptorType:
            attributes = descriptor.__get__(value)
            return list(itertools.islice(dict.values(attributes), _ATTRIBUTES_MAX))
    return []


def _class(module: str, name: str) -> Any:
    """A job that has not imported a module has no values of its classes."""
    return getattr(sys.modules.get(module), name, None)


def _is_array(value: Any) -> bool:
    if type(value) is _class("torch", "Tensor"):
        # Reading from a GPU would wait for it, and indexing floats could record gradients.
        is_dense = value.layout is _class("torch", "strided") and not value.is_nested
        return is_dense and value.device.type == "cpu" and not value.is_floating_point()
    return type(value) is _class("numpy", "ndarray")


def is_sequence(value: Any) -> bool:
    if type(value) is range:
        # The length of a longer one would overflow.
        return not value[sys.maxsize :]
    return type(value) in (list, tuple) or (_is_array(value) and value.ndim in (1, 2))


def _scalar(value: Any) -> Any:
    """Returns an element of an array or a tensor as Python's own type, and anything else as is."""
    if type(value) in _SCALARS:
        return value
    is_numpy_scalar = issubclass(type(value), _class("numpy", "generic") or ())
    if is_numpy_scalar or (_is_array(value) and value.ndim == 0):
        return value.item()
    return value


def are_equal(left: Any, right: Any) -> bool:
    if left is right:
        return left is not UNKNOWN
    if is_sequence(left) and is_sequence(right):
        return len(left) == len(right) and all(map(are_equal, left, right))
    left = _scalar(left)
    right = _scalar(right)
    return type(left) in _SCALARS and type(left) is type(right) and left == right


def convert(value: Any, example: Any) -> Any:
    """Repeats a sampler's `int(...)` or `tolist()`, so that `locate` gets the type it expects."""
    if type(example) in _SCALARS:
        return _scalar(value)
    if type(example) not in (list, tuple) or not example or not is_sequence(value):
        return value
    return type(example)(convert(element, example[0]) for element in value)
