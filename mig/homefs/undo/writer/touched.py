"""What the undo log knows of a file that the guest has touched in the current generation."""

from __future__ import annotations

import contextlib
import errno
import os
import threading
from collections.abc import Callable
from dataclasses import dataclass, field

from mig.homefs.undo import checksum
from mig.homefs.undo import records as r
from mig.homefs.undo.checksum import down, up
from mig.homefs.undo.writer.copy_ahead import CopyAhead
from mig.kernel.fullio import pread_all

PARTIAL = (errno.ENOSPC, errno.EDQUOT, errno.EIO, errno.EFBIG, errno.EINTR, errno.ENOMEM)
"""Errors after which a request may have been executed in part."""


class Unreadable(Exception):
    """The contents that a request was about to change cannot be read, so it was not executed.  ``__cause__`` says why."""


@dataclass(slots=True, eq=False)
class File:
    """The undo log's state for one file or directory in the current generation."""

    slot: int
    size: int
    """Bytes of contents that existed at the mark."""
    new: bool
    """Whether the guest created the file after the mark."""
    seen: memoryview
    """The mapped slot with the file's :class:`r.Seen`."""
    times: memoryview
    """The fields ``busy`` and ``done`` within that slot."""
    contents: Checksum
    links: int
    attributes: tuple[int, int, int]
    """Mode, uid and gid after the guest's last change; zeros if unknown."""
    found: tuple[int, ...] | None = None
    """The :func:`state` of the file when it was first touched; None once a request has changed it."""
    is_read_only: bool = False
    """Whether the file was logged with a path on a read-only mount."""
    others: int = 0
    saved: bytearray = field(default_factory=bytearray)
    """One byte per block: 1 if its old contents are saved."""
    exclusive_generation: int = 0
    """The value of :meth:`mig.homefs.coherence.contents.SharingTracker.exclusive_generation` at the guest's last change."""
    shared: bool | None = None
    """Whether somebody else may have had it open for writing at the guest's last write; None before the first."""
    changing: int = 0
    """The number of requests that are changing the file right now."""
    ordered: bool = False
    """Whether the file system's journal orders this file's metadata changes after the log's records."""
    noted: int = 0
    """Length of the log that must be synced before the file changes, unless it is :attr:`ordered`."""
    text: int = 0
    """Length of the log that must be synced before old contents are overwritten in place."""
    beside: int = 0
    """Length of the log that must be synced before any change, because it refers to old contents in the data file."""
    ahead: int = 0
    """Bytes saved at a time while the file is overwritten sequentially."""
    early: CopyAhead | None = None
    """The background copy of the range that follows those bytes."""
    lock: threading.Lock = field(default_factory=threading.Lock)


def state(st: os.stat_result) -> tuple[int, ...]:
    """Return all attributes in which a change of the file can show."""
    return st.st_ctime_ns, st.st_mtime_ns, st.st_size, st.st_mode, st.st_uid, st.st_gid, st.st_nlink


class Checksum:
    """The running checksum of a file, kept as :class:`r.Contents` in ``slot``; see :mod:`mig.homefs.undo.checksum`.

    Callers hold ``lock`` while they change contents.  ``reader`` returns a readable descriptor, and is called only if something must be
    read.
    """

    __slots__ = ("_slot", "_total", "lock", "remote", "size", "xattrs")

    def __init__(self, slot: memoryview, size: int, xattrs: int, *, remote: bool) -> None:
        self._slot, self._total, self.size, self.remote, self.xattrs = slot, 0, size, remote, xattrs
        self.lock = threading.Lock()
        self._store(0)
        self.has_xattrs(xattrs)

    def has_xattrs(self, digest: int) -> None:
        """Record the digest of the extended attributes after the guest's change."""
        self.xattrs = digest
        self._slot[r.CHANGE.size : r.CONTENTS.size] = r.XATTRS.pack(digest)

    def write(self, reader: Callable[[], int], offset: int, data: memoryview, do: Callable[[], int]) -> int:
        """Run ``do``, which writes ``data`` at ``offset`` and returns the count, and update the checksum."""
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

    def clear[T](self, reader: Callable[[], int], first: int, last: int, size: int, do: Callable[[], T]) -> T:
        """Run ``do``, which zeroes or cuts off ``first`` to ``last`` and leaves the file with ``size`` bytes, and update the checksum."""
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
        """Recompute the checksum of a range after a partial change.  ``rest`` is the total without that range."""
        with contextlib.suppress(OSError):  # the guest gets the request's own error, and an undo will refuse the file
            size = os.stat(fd := reader()).st_size
            self._total, self.size = rest + checksum.of_file(fd, start, min(end, size)), size

    def _store(self, total: int, start: int = 0, end: int = 0, size: int | None = None) -> None:
        kind = r.REMOTE if self.remote else r.LOCAL
        self._slot[: r.CHANGE.size] = r.CHANGE.pack(kind, total & checksum.MASK, self.size, self.size if size is None else size, start, end)
