"""Check that a job's results fit on home's disks before any of them is written."""

from __future__ import annotations

import errno
import os
import stat
from collections import Counter
from collections.abc import Iterable, Mapping

from mig.errors import MigError
from mig.guard.files.changes import Changes
from mig.kernel import syscalls

_PAGE = 4096


def check(changes: Changes, fds: Mapping[int, int], blocks: Iterable[tuple[int, int, int]]) -> None:
    """Raise :class:`MigError` if a file system, or the quota of the calling thread's user, lacks space for the results.

    ``fds`` has home's files and directories by number.  ``blocks`` gives the file number, offset and size of each write.
    """
    above = {link.thing: link.above for link in changes.new}
    written, need, places = Counter[int](), Counter[int](), dict[int, int]()
    for number, offset, size in blocks:
        there = os.stat(fds[number]).st_size if number in fds else 0
        written[number] += max(0, _pages(offset + size) - max(offset, _pages(there)))
    for number, size in written.items():
        place, seen = number, set[int]()
        while place not in fds and place in above and place not in seen:
            seen.add(place)
            place = above[place]
        if place in fds:
            device = os.stat(fds[place]).st_dev
            need[device] += size
            places[device] = place
    for number in {link.thing for link in changes.gone} - above.keys():  # deleted before anything is written
        if number in fds and (st := os.stat(fds[number])).st_nlink == 1:
            need[st.st_dev] -= st.st_blocks * 512
    for device, place in places.items():
        if need[device] > 0:
            _try(fds[place], need[device])


def _pages(size: int) -> int:
    return -(-size // _PAGE) * _PAGE


def _try(place: int, size: int) -> None:
    """Allocate ``size`` bytes in or beside ``place`` and free them again, because statvfs(2) ignores quotas."""
    path = os.readlink(f"/proc/self/fd/{place}")
    directory = path if stat.S_ISDIR(os.stat(place).st_mode) else os.path.dirname(path)
    try:
        fd = os.open(directory, os.O_TMPFILE | os.O_WRONLY | os.O_CLOEXEC, 0o600)
        try:
            syscalls.fallocate(fd, 0, 0, size)
        finally:
            os.close(fd)
    except OSError as e:
        v = os.fstatvfs(place)  # NFS has no O_TMPFILE, and the user may not be allowed to create files there
        if e.errno in (errno.ENOSPC, errno.EDQUOT) or (v.f_blocks and v.f_bavail * v.f_frsize < size):
            raise MigError(
                f"there is no room for {size >> 10} KiB of results in {directory}",
                hint="free some space or quota there: the guard keeps them, and the transfer is retried",
            ) from e
