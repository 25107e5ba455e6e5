"""Predicts which items an iterator will yield next, without advancing it.

Taking an item early would run the sampler's code early. That moves its saved position, draws from
random generators, and misses later changes to the sampler. Most samplers compute their order as a
sequence and then walk through it. So this module looks for a sequence in which the last items
appear at equal distances, and assumes that the next ones will too.
"""

from __future__ import annotations

import collections
from typing import Any, Iterator, NamedTuple

from . import _sequences
from ._frameworks import CannotAnnounce
from ._sequences import UNKNOWN

_NO_LIST = (
    "the items do not come at regular steps from a list, and taking them early could change them. "
    "Pass a list of the items, or let __iter__ compute that list and yield from it."
)
# Finding the next sequence takes three items, and a batch may span two sequences before that.
_SEARCHES_MAX = 6


class _Match(NamedTuple):
    """A place in a sequence that equals an item."""

    walk: _sequences.Walk
    index: int
    # This is the length of the slice that makes up a batch, or None for a single element.
    width: int | None

    def read(self, offset: int = 0) -> Any:
        return self.walk.read(self.index + offset, self.width)

    def rest(self) -> int:
        """Counts from the end, because the iterator of a range may forget its beginning."""
        return len(self.walk.items) - self.index - (self.width or 1)

    def track(self) -> tuple[Any, ...]:
        """Is the same for the matches of successive items in one sequence."""
        return self.walk.identity, self.width


class _Order:
    """A sequence in which the items have appeared at equal distances."""

    def __init__(self, start: _Match, stride: int) -> None:
        self.start = start
        self.stride = stride
        self.taken = 0

    def peek(self, distance: int) -> Any:
        return self.start.read((self.taken + distance) * self.stride)


class Forecast:
    """Learns from the items of one iterator which ones will follow."""

    def __init__(self) -> None:
        self.orders: list[_Order] = []
        # This has the track and the rest of each match, for the two items before the current one.
        self.history: collections.deque[set[Any]] = collections.deque([set(), set()], maxlen=2)
        self.searches = 0
        self.has_matched = False

    def observe(self, source: Iterator[Any], item: Any) -> None:
        """Checks the prediction against the item that `source` has just yielded."""
        survivors = []
        may_search = not self.orders
        for order in self.orders:
            order.taken += 1
            expected = order.peek(0)
            if expected is UNKNOWN:
                may_search = True
            elif _sequences.are_equal(expected, item):
                survivors.append(order)
        self.orders = survivors
        if survivors:
            return
        if not may_search:
            # A sampler that filters its sequence is noticed here.
            raise CannotAnnounce(_NO_LIST)
        self.search(source, item)

    def peek(self, distance: int, item: Any) -> Any:
        """Returns the item that comes `distance` after the current `item`, or UNKNOWN."""
        if distance == 0:
            return item
        if not self.orders:
            return UNKNOWN
        expected = self.orders[0].peek(distance)
        # Several sequences can fit the items so far. Where they differ, a real item must decide.
        for order in self.orders[1:]:
            if not _sequences.are_equal(order.peek(distance), expected):
                return UNKNOWN
        if self.orders[0].peek(0) is item:
            # The sampler yields the elements as they are, and their types may differ.
            return expected
        return _sequences.convert(expected, item)

    def search(self, source: Iterator[Any], item: Any) -> None:
        matches = list(_matches(source, item))
        for match in matches:
            if match.walk.iterator is source and match.width is None:
                # No code stands between the sequence and the job, so one item is proof enough.
                self.orders = [_Order(match, 1)]
                break
            self.orders.extend(_Order(match, stride) for stride in self.strides(match))
        self.history.append({(match.track(), match.rest()) for match in matches})

        # A list that is too short to show a stride may be followed by longer ones.
        ends_list = any(match.walk.iterator is not None and match.rest() == 0 for match in matches)
        if self.orders or ends_list:
            self.searches = 0
        else:
            self.searches += 1
        if matches:
            self.has_matched = True
        if not self.has_matched or self.searches >= _SEARCHES_MAX:
            raise CannotAnnounce(_NO_LIST)

    def strides(self, match: _Match) -> Iterator[int]:
        """Needs three items, because any two items of a permutation have some distance."""
        second_last, last = self.history
        for track, rest in last:
            stride = rest - match.rest()
            if track == match.track() and stride > 0 and (track, rest + stride) in second_last:
                yield stride


def _matches(source: Iterator[Any], item: Any) -> Iterator[_Match]:
    widths: list[int | None] = [None]
    if _sequences.is_sequence(item) and len(item) > 0:
        widths.append(len(item))
    for walk in _sequences.walks(source, widths[-1] or 1):
        for width in widths:
            for index in walk.starts(width or 1):
                match = _Match(walk, index, width)
                if _sequences.are_equal(match.read(), item):
                    yield match
