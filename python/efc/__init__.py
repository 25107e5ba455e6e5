"""Tells an EFC mount what a program will read next, so that it waits for none of it.

    sampler = efc.announce(sampler, lambda index: dataset.paths[index])

The wrapper stands in for the sampler, and never takes an item before the job asks for it. The job
therefore gets the same items in the same order, and saves the same state.
"""

from __future__ import annotations

import collections
import copy
import errno
import fcntl
import functools
import operator
import os
import re
import sys
import warnings
import weakref
from typing import Any, Callable, Iterable, Iterator, Tuple, TypeVar, Union

from . import _frameworks, _order, _sequences
from ._frameworks import CannotAnnounce

__all__ = ["Announced", "Place", "announce"]
__version__ = "1.0.0"

_Items = TypeVar("_Items", bound=Iterable[Any])
_Path = Union[str, bytes, "os.PathLike[str]", "os.PathLike[bytes]"]
#: A whole file, or a file with an offset and a length in bytes.
Place = Union[_Path, Tuple[_Path, int, int]]
_Places = Union[Place, None, Iterable[Any]]

# The command is _IOC(_IOC_WRITE, 0xEF, 0xC0, length), whose length has 14 bits.
_COMMAND = 0x4000EFC0
_LIST_BYTES_MAX = 0x3FFF
_PATH_TYPES = (str, bytes, os.PathLike)
_DIRECTORIES_MAX = 1 << 16

# Python looks these up on the type, so `__getattr__` cannot forward them.
_SPECIAL_METHODS = """
    __add__ __bool__ __call__ __contains__ __delitem__ __enter__ __eq__ __exit__ __getitem__
    __hash__ __len__ __length_hint__ __repr__ __reversed__ __setitem__ __str__
""".split()

_NEVER_USED = (
    "this process never iterated over it. "
    "If a framework has replaced the sampler, pass one that it keeps, such as a DistributedSampler."
)
_NO_PICKLE = "a lambda or a local function cannot be pickled. Pass a method or a top-level function as `locate`."


def announce(items: _Items, locate: Callable[[Any], _Places] | None = None, *, ahead: int = 1024) -> _Items:
    """Wraps a sampler or any other iterable, and announces the reads of its items in advance.

    `locate` returns what will be read for an item: a path, a tuple `(path, offset, length)`, a list
    of those, or None. Without it, the items themselves must have that form. It is called early, so
    it must have no side effects.

    The wrapper looks at the list, array or tensor that `items` walks through, and announces about
    `ahead` reads from it. If there is none, it stops announcing and warns. The mount decides how
    many reads it prefetches. An announcement ends with its iteration or its process.

    PyTorch's `BatchSampler` is returned itself, with its sampler wrapped. `locate` then gets
    batches of one index.
    """
    if ahead < 1:
        raise ValueError(f"ahead must be at least 1, not {ahead}")
    if _frameworks.is_plain_batch_sampler(items):
        # Lightning treats a batch sampler differently unless it has exactly this type.
        sampler = announce(items.sampler, functools.partial(_locate_index, locate), ahead=ahead)
        # Lightning would record an ordinary assignment, and repeat it over its own sampler.
        vars(items)["sampler"] = sampler
        return items

    hint = _Hint(items.__class__.__name__, locate, ahead)
    # The workers of a DataLoader iterate over such a dataset, and this process does not see that.
    if not _frameworks.is_iterable_dataset(items):
        hint.expect_use()
    return _wrap(items, hint)


def _locate_index(locate_batch: Callable[[Any], _Places] | None, index: Any) -> _Places:
    return index if locate_batch is None else locate_batch([index])


class _Hint:
    """What one call of `announce` has asked for. The wrapper and its iterators share it."""

    def __init__(self, name: str, locate: Callable[[Any], _Places] | None, ahead: int) -> None:
        self.name = name
        self.locate = locate
        self.ahead = ahead
        self.has_warned = False
        self.unused_warning: weakref.finalize | None = None
        # A DataLoader takes the last items long before its workers read them.
        # So the announcement of a finished iteration stays here until the next one starts.
        self.finished: _Iteration | None = None

    def __reduce__(self) -> tuple[Any, ...]:
        return _Hint, (self.name, self.locate, self.ahead)

    def expect_use(self) -> None:
        self.unused_warning = weakref.finalize(self, _warn_unused, self.name, os.getpid())

    def mark_used(self) -> None:
        if self.unused_warning is not None:
            self.unused_warning.detach()

    def warn(self, reason: str) -> None:
        self.mark_used()
        if not self.has_warned:
            self.has_warned = True
            _warn(self.name, reason)

    def belongs_to(self, wrapper: Any) -> bool:
        return isinstance(wrapper, Announced) and wrapper._efc_hint is self


def _warn(name: str, reason: str) -> None:
    warnings.warn(f"efc.announce cannot announce the reads of this {name}: {reason}")


def _warn_unused(name: str, creator: int) -> None:
    if os.getpid() == creator:
        _warn(name, _NEVER_USED)


class Announced:
    """The result of `announce`. It has the class, the attributes and the state of what it wraps."""

    __slots__ = ("_efc_items", "_efc_hint", "_efc_iteration", "__weakref__")

    @property
    def __class__(self) -> type:
        """`isinstance` consults this. Frameworks decide by it whether to divide a sampler."""
        return _read(self, "__class__")

    def __getattr__(self, name: str) -> Any:
        return _read(self, name)

    def __setattr__(self, name: str, value: Any) -> None:
        if name in Announced.__slots__:
            object.__setattr__(self, name, value)
        else:
            setattr(self._efc_items, name, value)

    def __delattr__(self, name: str) -> None:
        delattr(self._efc_items, name)

    def __iter__(self) -> Iterator[Any]:
        self._efc_hint.mark_used()
        source = iter(self._efc_items)
        if source is self._efc_items:
            return self
        if not any(_mounts().values()):
            return source
        return _wrap(source, self._efc_hint)

    def __copy__(self) -> Announced:
        return _wrap(copy.copy(self._efc_items), self._efc_hint)

    def __deepcopy__(self, memo: dict[int, Any]) -> Announced:
        self._efc_hint.mark_used()
        # The hint's copy shares `locate`, whose owner may be large or impossible to copy.
        return _wrap(copy.deepcopy(self._efc_items, memo), copy.copy(self._efc_hint))

    def __reduce_ex__(self, protocol: int) -> tuple[Any, ...]:
        hint = self._efc_hint
        hint.mark_used()
        if _is_local_function(hint.locate):
            hint.warn(_NO_PICKLE)
            # This unpickles as the bare items.
            return operator.getitem, ([self._efc_items], 0)
        return _wrap, (self._efc_items, hint)


def _read(wrapper: Announced, name: str) -> Any:
    """Forwards the read of an attribute, and warns if it shows that the sampler is replaced."""
    reader = sys._getframe(1).f_back
    reason = _frameworks.replacement(reader, name)
    if reason is not None:
        wrapper._efc_hint.warn(reason)
    return getattr(wrapper._efc_items, name)


def _next(wrapper: Announced) -> Any:
    """Is the `__next__` of a wrapped iterator. It takes exactly one item for each call."""
    hint = wrapper._efc_hint
    try:
        item = next(wrapper._efc_items)
    except StopIteration:
        if wrapper._efc_iteration is not None:
            hint.finished = wrapper._efc_iteration
            wrapper._efc_iteration = None
        raise
    if wrapper._efc_iteration is None:
        hint.mark_used()
        hint.finished = None
        wrapper._efc_iteration = _Iteration()
    wrapper._efc_iteration.follow(hint, wrapper._efc_items, item)
    return item


def _is_local_function(function: Any) -> bool:
    if isinstance(function, functools.partial):
        return any(_is_local_function(part) for part in (function.func, *function.args))
    return "<" in getattr(function, "__qualname__", "")


def _wrap(items: Any, hint: _Hint) -> Any:
    wrapper = object.__new__(_wrapper_type(items.__class__))
    wrapper._efc_items = items
    wrapper._efc_hint = hint
    wrapper._efc_iteration = None
    return wrapper


@functools.lru_cache(maxsize=256)
def _wrapper_type(wrapped: type) -> type:
    """Returns a subclass of `Announced` that has the name and the special methods of `wrapped`."""
    defined = collections.ChainMap(*(vars(base) for base in wrapped.__mro__))
    members: dict[str, Any] = {"__slots__": ()}
    for name in _SPECIAL_METHODS:
        if defined.get(name) is not None:
            members[name] = _forwarder(name)
    if "__next__" in defined:
        members["__next__"] = _next

    def construct(_: type, *args: Any, **kwargs: Any) -> Any:
        """Serves `type(sampler)(...)`. `locate` may not fit the new sampler, so that is bare."""
        return wrapped(*args, **kwargs)

    members["__new__"] = construct
    return type(wrapped.__name__, (Announced,), members)


def _forwarder(name: str) -> Callable[..., Any]:
    def forward(wrapper: Announced, *args: Any, **kwargs: Any) -> Any:
        return getattr(wrapper._efc_items, name)(*args, **kwargs)

    return forward


class _Iteration:
    """Keeps the announcements ahead of one iterator. Dropping it ends them."""

    def __init__(self) -> None:
        mounts = _mounts()
        self.announcer = _Announcer(mounts)
        self.is_active = any(mounts.values())
        self.share: _frameworks.Share | None = None
        self.forecast = _order.Forecast()
        # Positions count the items since the start of the iteration.
        self.position = -1
        self.next_to_announce = 0
        # The position and the number of reads of each announced item that the job has yet to take.
        self.pending: collections.deque[tuple[int, int]] = collections.deque()
        self.pending_reads = 0
        self.paths = 0
        self.next_to_check = 1

    def follow(self, hint: _Hint, source: Iterator[Any], item: Any) -> None:
        """Notes that `source` has yielded `item`. Errors become warnings, since this is a hint."""
        if not self.is_active:
            return
        try:
            if self.share is None:
                self.share = _frameworks.share_of_caller(hint.belongs_to)
            self.advance(source, item)
            if self.pending_reads <= hint.ahead * 3 // 4:
                self.refill(hint, item)
        except Exception as error:
            self.is_active = False
            self.announcer.close()
            hint.warn(str(error) if isinstance(error, CannotAnnounce) else repr(error))

    def advance(self, source: Iterator[Any], item: Any) -> None:
        self.position += 1
        self.forecast.observe(source, item)
        while self.pending and self.pending[0][0] <= self.position:
            _, reads = self.pending.popleft()
            self.pending_reads -= reads

    def refill(self, hint: _Hint, current: Any) -> None:
        while self.pending_reads < hint.ahead:
            position = self.next_to_announce
            item = self.forecast.peek(position - self.position, current)
            if item is _sequences.UNKNOWN:
                break
            self.next_to_announce += 1
            for part in self.share.select(position, item):
                reads = max(1, self.add(hint, part))
                self.pending.append((position, reads))
                self.pending_reads += reads
        self.announcer.send()

    def add(self, hint: _Hint, item: Any) -> int:
        """Returns the number of reads. One item that cannot be located does not stop the others."""
        try:
            if hint.locate is None:
                # The item belongs to the job, so an iterator inside it must not be used up.
                places = list(_flatten(item, (list, tuple)))
            else:
                places = list(_flatten(hint.locate(item), Iterable))
            for place in places:
                self.announcer.add(*place)
                self.check_exists(hint, place[0])
        except Exception as error:
            hint.warn(f"the item {item!r} has caused {error!r}")
            return 0
        return len(places)

    def check_exists(self, hint: _Hint, path: bytes) -> None:
        """Checks the 1st path, the 64th, the 4,096th and so on, since each may wait for the origin."""
        self.paths += 1
        if self.paths == self.next_to_check and not hint.has_warned:
            self.next_to_check *= 64
            if not os.path.exists(path):
                hint.warn(f"{os.path.abspath(os.fsdecode(path))} does not exist; pass `locate` to find the files")


def _flatten(places: Any, containers: Any) -> Iterator[tuple[bytes, bytes]]:
    """Yields each path with the rest of its line. It looks inside the types in `containers`."""
    if isinstance(places, _PATH_TYPES):
        yield os.fsencode(places), b"\n"
    elif isinstance(places, (tuple, list)) and len(places) == 3 and isinstance(places[0], _PATH_TYPES) and hasattr(places[1], "__index__"):
        offset, length = operator.index(places[1]), operator.index(places[2])
        if offset < 0 or length < 0:
            raise ValueError(f"efc.announce needs an offset and a length that are not negative, but got {places!r}")
        yield os.fsencode(places[0]), b"\t%d\t%d\n" % (offset, length)
    elif isinstance(places, containers):
        for place in places:
            yield from _flatten(place, containers)
    elif places is not None:
        raise TypeError(f"efc.announce needs a path or (path, offset, length), but got {places!r}; pass `locate` to find them")


def _mounts() -> dict[bytes, bool]:
    """Returns whether each mount point is one of EFC."""
    try:
        with open("/proc/self/mountinfo", "rb") as table:
            rows = [(line.split(b" ")[4], line.split(b" - ")[1].split(b" ")[0]) for line in table]
    except OSError:
        return {}
    unescaped = ((re.sub(rb"\\([0-7]{3})", lambda code: bytes([int(code[1], 8)]), path), kind) for path, kind in rows)
    return {path: re.match(rb"fuse(blk)?\..*efc", kind) is not None for path, kind in unescaped}


class _Handle:
    """An open directory of a mount, and the lines that are waiting to be sent."""

    def __init__(self, path: bytes) -> None:
        self.path, self.lines, self.fd = path, bytearray(), -1
        self.open()
        _handles.add(self)

    def open(self) -> None:
        self.fd = os.open(self.path, os.O_RDONLY | os.O_DIRECTORY)

    def close(self, close_fd: Callable[[int], None] = os.close) -> None:
        """Keeps `os.close` as a default, because the interpreter's exit may have cleared `os` by now."""
        fd, self.fd = self.fd, -1
        if fd >= 0:
            close_fd(fd)

    __del__ = close

    def call(self, lines: bytearray) -> None:
        fcntl.ioctl(self.fd, _COMMAND | len(lines) << 16, lines)

    def send(self) -> None:
        lines, self.lines = self.lines, bytearray()
        if not lines:
            return
        is_new = self.fd < 0
        try:
            if is_new:
                self.open()
            self.call(lines)
        except OSError as error:
            # After E2BIG, the mount has seen no reads for most of the list, as when the page cache has them.
            self.close()
            if is_new or error.errno != errno.E2BIG:
                warnings.warn(f"cannot announce reads below {os.fsdecode(self.path)}: {error}", stacklevel=2)


class _Announcer:
    """Sends each path to the mount that has it, relative to the highest directory that takes it."""

    def __init__(self, mounts: dict[bytes, bool]) -> None:
        self.mounts = mounts
        self.handles: dict[bytes, _Handle] = {}
        # For each directory: its handle, its own path below that, and where it really is.
        self.directories: dict[bytes, tuple[_Handle | None, bytes, bytes]] = {}

    def add(self, path: bytes, rest: bytes, links: int = 4) -> None:
        directory, name = os.path.split(os.path.abspath(path))
        handle, below, real = self.find(directory)
        if not handle and links and os.path.islink(path):
            return self.add(os.path.join(real, os.readlink(path)), rest, links - 1)
        line = below + name + rest
        if handle and name and len(line) <= _LIST_BYTES_MAX and not re.search(rb"[\0\t\n]", below + name):
            if len(handle.lines) + len(line) > _LIST_BYTES_MAX:
                handle.send()
            handle.lines += line

    def find(self, directory: bytes) -> tuple[_Handle | None, bytes, bytes]:
        """Never touches a path below a handle, because that could wait for the origin."""
        if directory in self.directories:
            return self.directories[directory]
        parent, name = os.path.split(directory)
        handle, below, real = self.find(parent) if name else (None, b"", b"/")
        real = os.path.join(real, name)
        if handle and real not in self.mounts:
            found = (handle, below + name + b"/", real)
        else:
            real = real if b"\0" in real else os.path.realpath(real)
            found = (self.open(real), b"", real)
        if len(self.directories) >= _DIRECTORIES_MAX:
            self.directories.clear()
        return self.directories.setdefault(directory, found)

    def open(self, directory: bytes) -> _Handle | None:
        top = directory
        while top not in self.mounts and top != b"/":
            top = os.path.dirname(top)
        if self.mounts.get(top) and directory not in self.handles:
            try:
                handle = _Handle(directory)
                # An older mount refuses this, and so does a directory above several sources.
                handle.call(bytearray())
                self.handles[directory] = handle
            except (OSError, ValueError):
                pass
        return self.handles.get(directory)

    def send(self) -> None:
        for handle in self.handles.values():
            handle.send()

    def close(self) -> None:
        for handle in self.handles.values():
            handle.close()


def _close_inherited() -> None:
    """A child's copies of the handles would keep the announcements alive."""
    for handle in list(_handles):
        handle.close()


_handles: weakref.WeakSet[_Handle] = weakref.WeakSet()
os.register_at_fork(after_in_child=_close_inherited)
