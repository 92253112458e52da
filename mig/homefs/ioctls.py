"""The ioctl(2) calls on the mount by which a keeper tells home's file server about one particular open file.

Only root may use them.  Servers of older versions answer ENOTTY.
"""

from __future__ import annotations

import errno
import fcntl
import os
from struct import Struct

from mig.cpu import numbers
from mig.homefs.locks.ranges import WHOSE
from mig.kernel import syscalls as sc

IN = Struct("=QIIQII")  # fuse_ioctl_in: fh, flags, cmd, arg, in_size, out_size; then the arguments
OUT = Struct("=iIII")  # fuse_ioctl_out: result, flags, in_iovs, out_iovs; then the results
ARGUMENTS = Struct("=QQ")
HELLO, BIND, SETTLE, SHARE = (3 << 30 | ARGUMENTS.size << 16 | 0xE5 << 8 | n for n in (0xF0, 0xF1, 0xF2, 0xF3))  # _IOWR
RENUMBERED, FROM_HOME, RESTORED = 1, 2, 4
"""Flags in the first argument of HELLO."""
CPUS_SHIFT, CPUS_MASK = 16, 0xFFFF
"""The bits of that argument that have the host's number of CPUs, or 0."""
INIT_SHIFT = 32
"""The bits of that argument from here on have the PID of the cell's process 1, or 0."""
CONTENDED, DIVERGED = 1, 2
"""Flags in the second result of SETTLE."""
TO_BE_BOUND = os.O_NOATIME | os.O_NONBLOCK
"""Flags of open(2) by which CRIU says that a file will get :func:`bind`; F_SETFL can clear them afterwards."""


def hello(mountpoint: str, device: int, previous: int, init: int = 0, *, restored: bool = False) -> int:
    """Announce that this keeper answers queries about callers, the mount's ``device`` number, and the guest's ``previous`` one (0: home's).

    ``init`` is our PID for the cell's process 1. The call is repeated with ``restored`` for a guest that may run as root, whose requests
    the server could not tell from CRIU's.
    Returns how many open file descriptions the server shares with processes at home, or -1 if the server is too old.
    """
    try:
        fd = os.open(mountpoint, os.O_RDONLY | os.O_DIRECTORY | os.O_CLOEXEC)
        try:
            flags = RENUMBERED * (device != previous) | FROM_HOME * (not previous) | RESTORED * restored
            return _call(fd, HELLO, flags | numbers.count() << CPUS_SHIFT | init << INIT_SHIFT, device)[0]
        finally:
            os.close(fd)
    except OSError as e:
        if e.errno not in (errno.ENOTTY, errno.EACCES):
            raise
        return -1


def only_appends(flags: int) -> bool:
    """Return whether an open file with these flags never reads or writes at its offset."""
    return flags & (os.O_ACCMODE | os.O_APPEND) == os.O_WRONLY | os.O_APPEND


def bind(fd: int, index: int) -> None:
    """Bind the open file ``fd`` to the shared description ``index``.  Raises ``FileNotFoundError`` if they are different files."""
    _call(fd, BIND, index, os.lseek(fd, 0, os.SEEK_CUR))
    _name_lock_owner(fd)


def share(fd: int, index: int) -> None:
    """Make the open file ``fd`` of a frozen guest the new shared description ``index``, and bind it.

    Unless it appends, it gets O_DIRECT: the page cache would cut a write at page boundaries, and another's could come between the pieces.
    """
    if not (flags := fcntl.fcntl(fd, fcntl.F_GETFL)) & os.O_APPEND:
        fcntl.fcntl(fd, fcntl.F_SETFL, flags | os.O_DIRECT)
    _call(fd, SHARE, index, os.lseek(fd, 0, os.SEEK_CUR))
    _name_lock_owner(fd)


def _name_lock_owner(fd: int) -> None:
    """Show home the lock owner of the open file ``fd``. Nothing else tells its OFD locks from the record locks of a process."""
    sc.ofd_lock(fd, sc.F_OFD_GETLK, sc.F_WRLCK, WHOSE, 1)


def settle(fd: int) -> tuple[int, bool, bool]:
    """Make home repeat the last lseek(2) of a frozen or exited guest.

    Returns the position at home, whether others use it, and whether the guest has used it while the host's offset was another.
    """
    position, flags = _call(fd, SETTLE, os.lseek(fd, 0, os.SEEK_CUR), 0)
    return position, bool(flags & CONTENDED), bool(flags & DIVERGED)


def describe_missed_seek(path: str) -> str:
    """Return the warning for a guest that calls lseek(2) on a file whose shared position has diverged."""
    what = f"it has set or asked for its position in {path}, which other processes move too, and may have used another offset than at home"
    return f"{what}; give it a file of its own, or run it at home (mosrun -h)"


def describe_split_append(path: str) -> str:
    """Return the warning for a guest whose host has split an append to a file that others append to as well."""
    what = f"another process may have appended to {path} in the middle of one of its writes"
    return f"{what}; lock that file, or run it at home (mosrun -h)"


def _call(fd: int, command: int, first: int, second: int) -> tuple[int, int]:
    buffer = bytearray(ARGUMENTS.pack(first, second))
    fcntl.ioctl(fd, command, buffer)
    first, second = ARGUMENTS.unpack(buffer)
    return first, second
