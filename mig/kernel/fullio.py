"""Reads and writes that complete or raise.

write(2) reports a full disk or quota first by a short count, and by an errno only at the next call.  A caller that ignores the count loses
data without an error.  These functions are for blocking descriptors.
"""

from __future__ import annotations

import errno
import os

from mig.kernel import portable

Buffer = bytes | bytearray | memoryview


def write_all(fd: int, data: Buffer) -> None:
    """Write all of ``data`` at the file position; raises :class:`OSError`, possibly after a part was written."""
    rest = memoryview(data).cast("B")
    while rest:
        rest = rest[_progress(os.write(fd, rest)) :]


def pwrite_all(fd: int, data: Buffer, offset: int) -> None:
    """Write all of ``data`` at ``offset``; raises :class:`OSError`, possibly after a part was written."""
    rest = memoryview(data).cast("B")
    while rest:
        written = _progress(os.pwrite(fd, rest, offset))
        rest, offset = rest[written:], offset + written


def append_all(fd: int, data: Buffer) -> None:
    """Write all of ``data`` at the end of a regular file; raises :class:`OSError`, possibly after a part was written.

    A file position that is at the end stays there, and any other is left alone.
    """
    rest = memoryview(data).cast("B")
    offset = -1 if os.lseek(fd, 0, os.SEEK_CUR) == os.fstat(fd).st_size else 0
    while rest:
        rest = rest[_progress(portable.pwrite(fd, bytes(rest), offset, portable.RWF_APPEND)) :]


def pread_all(fd: int, size: int, offset: int) -> bytes:
    """Read ``size`` bytes at ``offset``; the result is shorter only at the end of the file."""
    parts = []
    while size and (part := os.pread(fd, size, offset)):
        parts.append(part)
        size, offset = size - len(part), offset + len(part)
    return b"".join(parts)


def _progress(written: int) -> int:
    if not written:  # a FUSE server or a device may accept nothing, and the loop would never end
        raise OSError(errno.EIO, "the file accepts no data")
    return written
