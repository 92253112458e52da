"""Use the guard's own copies of files, such as those of installed packages, instead of transferring them.

Only world-readable files qualify: the job belongs to another machine, and its user may not exist here.
"""

from __future__ import annotations

import contextlib
import errno
import os
import stat

from mig.guard.files.contents import digest
from mig.guard.files.table import BLOCK, Entry
from mig.kernel import portable, syscalls
from mig.kernel.fullio import pread_all


def opened(path: bytes, *, size: int, mode: int = -1, mtime: int = -1) -> int:
    """Open this node's file at ``path`` if it is world-readable and has these attributes (-1: any); else return -1."""
    try:
        fd = syscalls.open_directly(path, os.O_RDONLY | os.O_NONBLOCK | os.O_CLOEXEC)
    except OSError:
        return -1
    st = os.fstat(fd)
    alike = stat.S_ISREG(st.st_mode) and st.st_size == size and mode in (-1, st.st_mode) and mtime in (-1, st.st_mtime_ns)
    if alike and st.st_mode & 0o004 and _is_open(os.path.dirname(path)):
        return fd
    os.close(fd)
    return -1


def _is_open(directory: bytes) -> bool:
    """Return whether everyone may search ``directory`` and all its ancestors."""
    while True:
        try:
            if not os.stat(directory).st_mode & 0o001:
                return False
        except OSError:
            return False
        if directory == b"/":
            return True
        directory = os.path.dirname(directory)


def alike(path: bytes, entry: Entry) -> int:
    """Open this node's file at ``path`` if it matches home's ``entry``; else return -1."""
    return opened(path, size=entry.size, mode=entry.mode, mtime=entry.mtime)


def digests(fd: int, size: int) -> bytes:
    """Return the concatenated digests of all blocks of a file."""
    return b"".join(digest(pread_all(fd, BLOCK, at)) for at in range(0, size, BLOCK))


def copy(source: int, to: int, size: int) -> None:
    """Copy ``size`` bytes, sharing extents where the file system can.  Raises ``OSError``, also if ``source`` is shorter."""
    done = 0
    with contextlib.suppress(OSError):  # not between these two file systems
        while done < size and (n := portable.copy_file_range(source, to, size - done, done, done)):
            done += n
    os.lseek(to, done, os.SEEK_SET)
    while done < size and (n := os.sendfile(to, source, done, size - done)):
        done += n
    if done < size:
        raise OSError(errno.EIO, "a file was truncated while it was copied")
