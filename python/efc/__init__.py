"""Tells an EFC mount what a program will read next, so that it waits for none of it.

    sampler = efc.announce(sampler, lambda index: dataset.paths[index])

The wrapper yields the same items in the same order. On any other file system, it does nothing else.
"""

from __future__ import annotations

import collections
import errno
import fcntl
import operator
import os
import re
import warnings
import weakref
from typing import Any, Callable, Generic, Iterable, Iterator, Tuple, TypeVar, Union

__all__ = ["Announced", "Place", "announce"]
__version__ = "1.0.0"

T = TypeVar("T")
_Path = Union[str, bytes, "os.PathLike[str]", "os.PathLike[bytes]"]
#: A whole file, or a file with an offset and a length in bytes.
Place = Union[_Path, Tuple[_Path, int, int]]
_Places = Union[Place, None, Iterable[Any]]

# The command is _IOC(_IOC_WRITE, 0xEF, 0xC0, length), whose length has 14 bits.
_COMMAND = 0x4000EFC0
_LIST_BYTES_MAX = 0x3FFF
_PATH_TYPES = (str, bytes, os.PathLike)
_DIRECTORIES_MAX = 1 << 16


def announce(items: Iterable[T], locate: Callable[[T], _Places] | None = None, *, ahead: int = 1024) -> Announced[T]:
    """Wraps a sampler or any other iterable, and announces the reads of its items in advance.

    `locate` returns what will be read for an item: a path, a tuple `(path, offset, length)`, a list
    of those, or None. Without it, the items themselves must have that form.

    The wrapper takes items from `items` early, until it has announced about `ahead` reads. The
    mount decides how many of them it loads. An announcement ends with its iteration or its process.
    """
    return Announced(items, locate, ahead)


class Announced(Generic[T]):
    """The result of `announce`. It has the length and the attributes of what it wraps, such as `set_epoch`."""

    def __init__(self, items: Iterable[T], locate: Callable[[T], _Places] | None, ahead: int) -> None:
        if ahead < 1:
            raise ValueError(f"ahead must be at least 1, not {ahead}")
        self.__dict__.update(_items=items, _locate=locate, _ahead=ahead)

    def __len__(self) -> int:
        return len(self._items)

    def __bool__(self) -> bool:
        return bool(self._items)

    def __getattr__(self, name: str) -> Any:
        # The wrapped iterable is ahead of this one, so resuming from its state would skip items.
        if name.startswith("_") or name in ("state_dict", "load_state_dict"):
            raise AttributeError(f"{type(self).__name__!r} object has no attribute {name!r}")
        return getattr(self._items, name)

    def __setattr__(self, name: str, value: Any) -> None:
        setattr(self._items, name, value)

    def __iter__(self) -> Iterator[T]:
        self.__dict__.pop("_ending", None)
        mounts = _mounts()
        if not any(mounts.values()):
            return iter(self._items)
        return self._run(iter(self._items), _Announcer(mounts))

    def _run(self, source: Iterator[T], announcer: _Announcer) -> Iterator[T]:
        queue: collections.deque[tuple[T, int]] = collections.deque()
        queued = 0
        has_ended, failure = False, None
        try:
            while True:
                if not has_ended and queued <= self._ahead * 3 // 4:
                    try:
                        while queued < self._ahead:
                            item = next(source)
                            queue.append((item, max(1, self._add(item, announcer))))
                            queued += queue[-1][1]
                    except StopIteration:
                        has_ended = True
                    except Exception as error:  # It is raised after the items before it.
                        has_ended, failure = True, error
                    announcer.send()
                if not queue:
                    break
                item, count = queue.popleft()
                queued -= count
                yield item
            if failure is not None:
                raise failure
            # A DataLoader takes the last items long before its workers read them.
            self.__dict__["_ending"], announcer = announcer, _Announcer({})
        finally:
            announcer.close()

    def _add(self, item: T, announcer: _Announcer) -> int:
        """Returns the number of reads. A job must not fail over a hint, so errors become warnings."""
        try:
            found = self._locate(item) if self._locate else None if isinstance(item, Iterator) else item
            places = list(_flatten(found))
            for place in places:
                announcer.add(*place)
        except Exception as error:
            if not announcer.has_warned:
                warnings.warn(f"cannot announce the reads of {item!r}: {error!r}", stacklevel=3)
            announcer.has_warned, places = True, []
        return len(places)

    def __getstate__(self) -> dict[str, Any]:
        return {name: value for name, value in self.__dict__.items() if name != "_ending"}


def _flatten(places: Any) -> Iterator[tuple[bytes, bytes]]:
    """Yields each path with the rest of its line."""
    if isinstance(places, _PATH_TYPES):
        yield os.fsencode(places), b"\n"
    elif isinstance(places, (tuple, list)) and len(places) == 3 and isinstance(places[0], _PATH_TYPES) and hasattr(places[1], "__index__"):
        offset, length = operator.index(places[1]), operator.index(places[2])
        if offset < 0 or length < 0:
            raise ValueError(f"efc.announce needs an offset and a length that are not negative, but got {places!r}")
        yield os.fsencode(places[0]), b"\t%d\t%d\n" % (offset, length)
    elif isinstance(places, Iterable):
        for place in places:
            yield from _flatten(place)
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

    def close(self) -> None:
        fd, self.fd = self.fd, -1
        if fd >= 0:
            os.close(fd)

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
        self.mounts, self.has_warned = mounts, False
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
