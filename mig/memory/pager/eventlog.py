"""A log of a guest's userfaultfd events that outlives the pager, so that a replacement can continue exactly where it died.

The log is a mapped memfd that the fd holders have open too. The kernel copies messages from a userfaultfd directly into it (``readv``),
so no message is ever consumed without being logged. Installed pages are not logged, because the kernel refuses to install a page twice.

Layout: ``u64`` bytes used, then records of ``u32 kind or descriptor, u32 count``, followed for messages by that many ``struct
uffd_msg``.
"""

from __future__ import annotations

import mmap
import os
import struct
from collections.abc import Iterator
from typing import NamedTuple

from mig.kernel import portable, uffd

SIZE = 64 << 20
"""The log's size in bytes, enough for two million unmaps. If a guest makes more during post-copy, its pager cannot be replaced."""
BATCH = 64
_HEAD, _USED = struct.Struct("<iI"), struct.Struct("<Q")
_READING = 0xFFFFFFFF
_OPENED, _CLOSED = 0xFFFFFFFE, 0xFFFFFFFD  # in place of a count


class Opened(NamedTuple):
    """A log record: userfaultfd ``fd`` belongs to the process with index ``process``."""

    fd: int
    process: int


class Closed(NamedTuple):
    """A log record: descriptor ``fd`` was closed, and its number may be reused."""

    fd: int


class LoggedEvent(NamedTuple):
    """A log record: an event that was read from userfaultfd ``fd``."""

    fd: int
    event: uffd.Event


Note = Opened | Closed | LoggedEvent


class EventLog:
    """The userfaultfd event log of one guest."""

    def __init__(self, fd: int = -1) -> None:
        """Create a new log, or take ownership of the existing one in the memfd ``fd``."""
        self.fd = fd if fd >= 0 else portable.memfd_create("mig-events")
        if fd < 0:
            os.ftruncate(self.fd, SIZE)
        self._map = mmap.mmap(self.fd, SIZE)
        self._view = memoryview(self._map)
        if fd < 0:
            self._set_used(_USED.size)

    @property
    def used(self) -> int:
        """Bytes of the log that are in use."""
        return int(_USED.unpack_from(self._view)[0])

    def _set_used(self, n: int) -> None:
        _USED.pack_into(self._view, 0, n)

    @property
    def full(self) -> bool:
        """Whether the log has no space left, so that no replacement pager could continue from it."""
        return self.used + _HEAD.size + BATCH * uffd.MESSAGE > SIZE - uffd.MESSAGE

    def opened(self, fd: int, index: int) -> None:
        """Note a new descriptor."""
        self._note(fd, _OPENED, index)

    def closed(self, fd: int) -> None:
        """Note that a descriptor is about to be closed."""
        self._note(fd, _CLOSED, 0)

    def append(self, fd: int, event: uffd.Event) -> None:
        """Append an event, for example one copied from a dead pager's log."""
        if self.full:
            return
        at = self.used
        _HEAD.pack_into(self._view, at, fd, 1)
        self._view[at + _HEAD.size : at + _HEAD.size + uffd.MESSAGE] = uffd.message(event)
        self._set_used(at + _HEAD.size + uffd.MESSAGE)

    def rewrite(self, mark: int, fd: int, events: list[uffd.Event]) -> None:
        """Replace the records after offset ``mark`` with ``events`` in their true order, which a replacement could not reconstruct.

        A pager that dies during these microseconds loses the batch. A rewrite is needed about once in a hundred thousand calls of a
        guest.
        """
        if self.full:
            return
        self._set_used(mark)
        for e in events:
            self.append(fd, e)

    def _note(self, fd: int, what: int, index: int) -> None:
        if self.full:
            return
        at = self.used
        _HEAD.pack_into(self._view, at, fd, what)
        _USED.pack_into(self._view, at + _HEAD.size, index & 0xFFFFFFFF)
        self._set_used(at + _HEAD.size + _USED.size)

    def read(self, fd: int) -> list[uffd.Event]:
        """Read the pending messages of a userfaultfd into the log, and return them. Raises ``OSError``."""
        if self.full:
            return uffd.read(fd, BATCH)
        at = self.used
        begin = at + _HEAD.size
        _HEAD.pack_into(self._view, at, fd, _READING)
        try:
            n = os.readv(fd, [self._view[begin : begin + BATCH * uffd.MESSAGE]])
        except BlockingIOError:
            n = 0
        events = uffd.parse(self._view[begin : begin + n])
        if all(e.kind == uffd.EVENT_PAGEFAULT for e in events):  # faults are not kept: a woken thread faults again
            self._view[at : begin + n] = bytes(begin + n - at)
        else:
            _HEAD.pack_into(self._view, at, fd, n // uffd.MESSAGE)
            self._set_used(begin + n)
        return events

    def replay(self) -> Iterator[Note]:
        """Yield all records in order, including those of a read that was interrupted by the pager's death."""
        at, end = _USED.size, self.used
        while at < end:
            fd, count = _HEAD.unpack_from(self._view, at)
            at += _HEAD.size
            if count in (_OPENED, _CLOSED):
                index = _USED.unpack_from(self._view, at)[0]
                at += _USED.size
                yield Closed(fd) if count == _CLOSED else Opened(fd, index - (1 << 32) if index >> 31 else index)
                continue
            for e in uffd.parse(self._view[at : at + count * uffd.MESSAGE]):
                yield LoggedEvent(fd, e)
            at += count * uffd.MESSAGE
        fd, count = _HEAD.unpack_from(self._view, at)
        if count == _READING:
            at += _HEAD.size
            n = 0
            while n < BATCH and self._view[at + n * uffd.MESSAGE]:
                n += 1
            for e in uffd.parse(self._view[at : at + n * uffd.MESSAGE]):
                yield LoggedEvent(fd, e)
