"""Files that the guard has itself, as each node has those of its packages: they need not travel.

Only what everybody here may read counts: the job is another machine's, and its user may be nobody here.
"""

from __future__ import annotations

import contextlib
import errno
import os
import stat

from mig.guard.files.contents import digest
from mig.guard.files.table import BLOCK, Entry
from mig.kernel import syscalls
from mig.kernel.fullio import pread_all


def opened(path: bytes, *, size: int, mode: int = -1, mtime: int = -1) -> int:
    """The file of this node with this path, if it is like that; -1 if not."""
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
    """To everybody."""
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
    """As :func:`opened`, for a file that home has listed."""
    return opened(path, size=entry.size, mode=entry.mode, mtime=entry.mtime)


def digests(fd: int, size: int) -> bytes:
    """Of all blocks."""
    return b"".join(digest(pread_all(fd, BLOCK, at)) for at in range(0, size, BLOCK))


def copy(source: int, to: int, size: int) -> None:
    """All contents, which take no room where the file system can share them.  Raises ``OSError``, also if ``source`` is shorter."""
    done = 0
    with contextlib.suppress(OSError):  # not between these two file systems
        while done < size and (n := os.copy_file_range(source, to, size - done, done, done)):
            done += n
    os.lseek(to, done, os.SEEK_SET)
    while done < size and (n := os.sendfile(to, source, done, size - done)):
        done += n
    if done < size:
        raise OSError(errno.EIO, "a file was truncated while it was copied")
