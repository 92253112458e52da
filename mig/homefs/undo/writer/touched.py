"""What the undo log knows of a file that the guest has touched in the current generation."""

from __future__ import annotations

import contextlib
import errno
import os
import threading
from collections.abc import Callable
from dataclasses import dataclass, field
from typing import TypeVar

from mig.homefs.undo import checksum
from mig.homefs.undo import records as r
from mig.homefs.undo.checksum import down, up
from mig.homefs.undo.writer.copy_ahead import Early
from mig.kernel.fullio import pread_all

T = TypeVar("T")
PARTIAL = (errno.ENOSPC, errno.EDQUOT, errno.EIO, errno.EFBIG, errno.EINTR, errno.ENOMEM)
"""A request that fails with one of these may have changed something."""


class Unreadable(Exception):
    """The contents that a request is about to change cannot be read; the request was not done.  Its cause says why."""


@dataclass(slots=True, eq=False)
class File:
    """A file or directory."""

    slot: int
    size: int
    """Bytes of contents that existed at the mark."""
    new: bool
    """It did not."""
    seen: memoryview
    """Its :class:`r.Seen`, as it is on the disk."""
    times: memoryview
    """``busy`` and ``done`` in there."""
    contents: Checksum
    links: int
    attributes: tuple[int, int, int]
    """Mode, uid and gid, as the guest has left them; zeros where they were not looked at."""
    found: tuple[int, ...] | None = None
    """What :func:`state` was when it was touched, as long as no request has changed it."""
    others: int = 0
    saved: bytearray = field(default_factory=bytearray)
    """By block: 1 when it was saved."""
    peace: int = 0
    """When the guest changed it last; see :meth:`mig.homefs.coherence.contents.Sharing.peace`."""
    shared: bool | None = None
    """Whether somebody else may have had it open for writing at the guest's last write; None before the first."""
    changing: int = 0
    """Requests that change it right now."""
    ordered: bool = False
    """Whether nothing but contents can overtake the log on its way to the disk."""
    noted: int = 0
    """How much of the log tells of it: what must be on the disk before it changes, unless that is ordered."""
    text: int = 0
    """Likewise, before old contents are overwritten in place."""
    beside: int = 0
    """Likewise, before it changes at all: old contents are not in the log itself."""
    ahead: int = 0
    """Bytes that were saved at a time, as it is overwritten from one end to the other."""
    early: Early | None = None
    """What comes after them."""
    lock: threading.Lock = field(default_factory=threading.Lock)


def state(st: os.stat_result) -> tuple[int, ...]:
    """All that a change of the file may show in."""
    return st.st_ctime_ns, st.st_mtime_ns, st.st_size, st.st_mode, st.st_uid, st.st_gid, st.st_nlink


class Checksum:
    """Keeps the :class:`r.Contents` of a file up to date in ``slot``; see :mod:`mig.homefs.undo.checksum`.

    Whoever changes contents holds ``lock``.  ``reader`` gives a readable descriptor, and is called only if there is something to read.
    """

    __slots__ = ("_slot", "_total", "lock", "remote", "size", "xattrs")

    def __init__(self, slot: memoryview, size: int, xattrs: int, *, remote: bool) -> None:
        self._slot, self._total, self.size, self.remote, self.xattrs = slot, 0, size, remote, xattrs
        self.lock = threading.Lock()
        self._store(0)
        self.has_xattrs(xattrs)

    def has_xattrs(self, digest: int) -> None:
        """The guest has left them so."""
        self.xattrs = digest
        self._slot[r.CHANGE.size : r.CONTENTS.size] = r.XATTRS.pack(digest)

    def write(self, reader: Callable[[], int], offset: int, data: memoryview, do: Callable[[], int]) -> int:
        """``do`` writes ``data`` at ``offset``, and returns how much of it."""
        start, end = down(offset), up(offset + len(data))
        try:
            old = pread_all(reader(), min(end, self.size) - start, start) if start < self.size else b""
        except OSError as e:
            raise Unreadable from e
        rest = self._total - checksum.of(old, start)
        self._store(rest, start, end, max(self.size, offset + len(data)))
        try:
            written = do()
            if written:
                head, tail = old[: offset - start].ljust(offset - start, b"\0"), old[offset - start + written :]
                new = b"".join((head, data[:written], tail)) if head or tail else data[:written]
                self._total, self.size = rest + checksum.of(new, start), max(self.size, offset + written)
            return written
        except OSError as e:
            if e.errno in PARTIAL:
                self._read_again(reader, rest, start, end)
            raise
        finally:
            self._store(self._total)

    def clear(self, reader: Callable[[], int], first: int, last: int, size: int, do: Callable[[], T]) -> T:
        """``do`` leaves zeros or nothing from ``first`` up to ``last``, and the file with ``size`` bytes."""
        last = min(last, self.size)
        start, end, old, new = 0, checksum.BLOCK, 0, 0
        try:
            if first < last:
                start, end, fd = down(first), up(last), reader()
                old = checksum.of_file(fd, start, min(end, self.size))
                for at in {start, end - checksum.BLOCK}:
                    edge = bytearray(pread_all(fd, min(checksum.BLOCK, self.size - at), at))
                    a, b = max(first - at, 0), min(last - at, len(edge))
                    edge[a:b] = bytes(max(0, b - a))
                    new += checksum.of(edge, at)
            else:
                start = end = max(up(self.size), checksum.BLOCK)
        except OSError as e:
            raise Unreadable from e
        self._store(self._total - old, start, end, size)
        try:
            reply = do()
        except OSError as e:
            with contextlib.suppress(OSError):  # as in _read_again
                if e.errno in PARTIAL or self.size != size == os.stat(reader()).st_size:  # a later part of the request has failed
                    self._read_again(reader, self._total - old, start, end)
            raise
        else:
            self._total, self.size = self._total - old + new, size
            return reply
        finally:
            self._store(self._total)

    def _read_again(self, reader: Callable[[], int], rest: int, start: int, end: int) -> None:
        """A part of a change was done.  ``rest``: the total without these blocks."""
        with contextlib.suppress(OSError):  # the guest gets the request's own error, and an undo will refuse the file
            size = os.stat(fd := reader()).st_size
            self._total, self.size = rest + checksum.of_file(fd, start, min(end, size)), size

    def _store(self, total: int, start: int = 0, end: int = 0, size: int | None = None) -> None:
        kind = r.REMOTE if self.remote else r.LOCAL
        self._slot[: r.CHANGE.size] = r.CHANGE.pack(kind, total & checksum.MASK, self.size, self.size if size is None else size, start, end)
