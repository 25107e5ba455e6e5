"""Recognizes what Lightning and accelerate do with a sampler, without importing them.

Neither framework tells a sampler that it is being divided or replaced, so this module looks at the
call stack. What it finds decides only what is announced, and never what the job gets.
"""

from __future__ import annotations

import sys
from types import FrameType
from typing import Any, Callable

_LIGHTNING = (
    "Lightning chooses the samples of each rank with a sampler of its own. "
    "Pass a DistributedSampler to efc.announce, because Lightning keeps that one."
)
_SEEDABLE = (
    "accelerate replaces a RandomSampler if use_seedable_sampler is set. "
    "Turn that off, and pass accelerate's SeedableRandomSampler to efc.announce."
)
_UNKNOWN_SHARE = (
    "accelerate divides the batches of a custom batch sampler among the ranks. "
    "Pass that batch sampler to efc.announce instead of its sampler."
)
# These functions read these attributes of a sampler only when they are about to replace it.
_REPLACEMENTS = {
    ("_get_distributed_sampler", "__class__"): _LIGHTNING,
    ("prepare_data_loader", "_num_samples"): _SEEDABLE,
}


class CannotAnnounce(Exception):
    """Says why the next reads are unknown, and what the user can do about that."""


def replacement(reader: FrameType | None, attribute: str) -> str | None:
    """Returns a warning if the function that reads `attribute` is replacing the sampler."""
    if reader is None:
        return None
    return _REPLACEMENTS.get((reader.f_code.co_name, attribute))


def is_plain_batch_sampler(sampler: Any) -> bool:
    """Returns whether `sampler` only cuts the items of `sampler.sampler` into batches."""
    kind = type(sampler)
    return kind.__name__ == "BatchSampler" and kind.__module__.startswith(("torch.", "torchdata."))


def is_iterable_dataset(items: Any) -> bool:
    return any(kind.__name__ == "IterableDataset" for kind in type(items).__mro__)


class Share:
    """The part of a sampler's items that this rank reads. By default, that is all of them."""

    def __init__(self) -> None:
        self.rank = 0
        self.ranks = 1
        self.items_per_batch = 1
        self.skipped_batches = 0
        # If this is set, each rank reads so many samples of every batch, instead of whole batches.
        self.slice_length = 0

    def select(self, position: int, item: Any) -> list[Any]:
        """Returns a list with this rank's part of the item at `position`, or an empty list."""
        batch, offset = divmod(position, self.items_per_batch)
        if not self.slice_length:
            own_batch, owner = divmod(batch, self.ranks)
            return [item] if owner == self.rank and own_batch >= self.skipped_batches else []
        if batch < self.skipped_batches:
            return []
        start = self.rank * self.slice_length
        end = start + self.slice_length
        if self.items_per_batch == 1:
            return [item[start:end]]
        return [item] if start <= offset < end else []


def share_of_caller(is_announced: Callable[[Any], bool]) -> Share:
    """Returns which items the caller will keep. `is_announced` recognizes the sampler."""
    shard = None
    skipper = None
    frame = sys._getframe()
    while frame is not None:
        module = frame.f_globals.get("__name__", "")
        if module.endswith("fabric.utilities.distributed"):
            # Lightning's DistributedSamplerWrapper lists all items, and then shuffles them again.
            raise CannotAnnounce(_LIGHTNING)
        if module == "accelerate.data_loader":
            caller = frame.f_locals.get("self")
            if type(caller).__name__ == "BatchSamplerShard":
                shard = caller
            elif type(caller).__name__ == "SkipBatchSampler":
                skipper = caller
        frame = frame.f_back

    share = Share()
    if shard is None and skipper is None:
        return share
    if skipper is not None:
        share.skipped_batches = skipper.skip_batches
        batches = skipper.batch_sampler
    if shard is not None:
        share.rank = shard.process_index
        share.ranks = shard.num_processes
        batches = shard.batch_sampler
        if shard.split_batches:
            share.slice_length = shard.batch_size // shard.num_processes
    if is_plain_batch_sampler(batches):
        share.items_per_batch = batches.batch_size
    elif not is_announced(batches):
        raise CannotAnnounce(_UNKNOWN_SHARE)
    return share
