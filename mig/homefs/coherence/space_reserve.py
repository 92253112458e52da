"""Disk space that is set aside for writes which a host has already acknowledged (:mod:`.write_behind`).

A reserve is an unnamed file of the guest's user, so it counts against the same quotas as the files that it covers.
"""

from __future__ import annotations

import errno
import fcntl
import logging
import os
import time
from collections.abc import Callable
from struct import Struct

from mig.homefs import protocol as p
from mig.kernel import openers, syscalls

log = logging.getLogger(__name__)

SIZE = 2 * p.WINDOW
"""Bytes in one reserve.  The second half is for the file system's metadata, and for what others take when a part is freed."""
WIDE_SIZE = p.WIDE_WINDOW + SIZE
"""The same for the wide window."""
MIN_FREE = 8 * SIZE
"""Bytes that must be free on a file system for a reserve to be made."""
MIN_FREE_TO_WIDEN = 8 * WIDE_SIZE
MAX_RESERVES = 4
RETRY_S = 10.0
"""Seconds for which no reserve is made after a failure, or after space has run out."""
_IN_PLACE = ("ext4", "XFS", "tmpfs", "overlay")
"""File systems on which an overwrite needs no space and freed blocks can be used at once."""
_BLOCK = 4096
_FS_IOC_FSGETXATTR, _FSXATTR = 0x801C581F, Struct("=12xI12x")

Account = tuple[int, int, int, int]
"""What a file's blocks are charged to: device, user, group and project."""


def account_of(fd: int) -> Account:
    """Return the account of the regular file ``fd``."""
    st = os.fstat(fd)
    try:
        (project,) = _FSXATTR.unpack(fcntl.ioctl(fd, _FS_IOC_FSGETXATTR, bytes(_FSXATTR.size)))
    except OSError:
        project = 0  # the file system has no projects
    return st.st_dev, st.st_uid, st.st_gid, project


class SpaceReserves:
    """The reserves of one mount.  Not thread-safe; the calling thread must have the guest's credentials."""

    def __init__(self) -> None:
        self._fds: dict[Account, int] = {}
        self._retry_at: dict[Account, float] = {}  # monotonic
        self._is_wide: dict[Account, bool] = {}  # of the reserves that were to be widened
        self._is_spent = False

    def cover(self, account: Account, directory: Callable[[], int]) -> bool:
        """Return whether ``account`` has a full reserve, and try to make one if not.  No acknowledged write may be pending.

        ``directory`` returns the descriptor of a directory on the account's file system.
        """
        if self._is_spent:
            self.release()
        if account in self._fds:
            return True
        if len(self._fds) >= MAX_RESERVES or time.monotonic() < self._retry_at.get(account, 0.0):
            return False
        try:
            self._fds[account] = _allocate(account, directory())
        except OSError as e:
            log.debug("writes to device %d wait for home: %s", account[0], e)
            self._retry_at[account] = time.monotonic() + RETRY_S
        return account in self._fds

    def widen(self, account: Account) -> bool:
        """Return whether the reserve that :meth:`cover` has just confirmed suffices for the wide window, and try once to enlarge it."""
        if account not in self._is_wide:
            self._is_wide[account] = _enlarge(self._fds[account])
        return self._is_wide[account]

    def spend(self, size: int) -> bool:
        """Free enough of each reserve for a write of ``size`` bytes.  Returns False if nothing is left."""
        self._is_spent = True
        left = {fd: os.fstat(fd).st_size for fd in self._fds.values()}
        for fd, n in left.items():
            os.ftruncate(fd, max(0, n - (size // _BLOCK + 2) * _BLOCK))
        return any(left.values())

    def release(self) -> bool:
        """Free all reserves, and return whether there were any."""
        fds, self._fds, self._is_wide, self._is_spent = self._fds, {}, {}, False
        for account, fd in fds.items():
            os.close(fd)
            self._retry_at[account] = time.monotonic() + RETRY_S
        return bool(fds)


def _allocate(account: Account, directory: int) -> int:
    space = os.fstatvfs(directory)
    if openers.OWN.get(openers.filesystem(directory)) not in _IN_PLACE or space.f_bsize != _BLOCK:
        raise OSError(errno.EOPNOTSUPP, "space cannot be reserved on this file system")
    if space.f_bavail * space.f_frsize < MIN_FREE:
        raise OSError(errno.ENOSPC, "the file system is nearly full")
    with syscalls.as_root():
        fd = os.open(".", os.O_TMPFILE | os.O_EXCL | os.O_WRONLY | os.O_CLOEXEC, 0, dir_fd=directory)
    try:
        with syscalls.as_root():
            os.fchown(fd, *account[1:3])
        if account_of(fd) != account:
            raise OSError(errno.EXDEV, "the file has a project quota, or is mounted from elsewhere")
        syscalls.fallocate(fd, 0, 0, SIZE)
    except OSError:
        os.close(fd)
        raise
    return fd


def _enlarge(fd: int) -> bool:
    try:
        if (space := os.fstatvfs(fd)).f_bavail * space.f_frsize < MIN_FREE_TO_WIDEN:
            return False
        syscalls.fallocate(fd, 0, 0, WIDE_SIZE)
    except OSError as e:  # a quota; what was allocated is freed with the reserve
        log.debug("bulk writes wait for home: %s", e)
        return False
    return True
