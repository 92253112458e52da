"""Find what the inspection of a running tree may have overlooked.

A scan of /proc/PID/fd misses a descriptor that is renumbered meanwhile, as by each redirection in a shell. CRIU would then restore a pipe
without its other end, or a file without its shared offset.
"""

from __future__ import annotations

import contextlib
import errno
import os
import stat
from collections.abc import Collection, Mapping

from mig.kernel import libc, procfs
from mig.os_errors import suppress_unless_shortage

_BOTH_ENDS = stat.S_IRUSR | stat.S_IWUSR


def half_pipes(targets: procfs.Targets, known: Collection[str]) -> set[str]:
    """Return the pipes in ``targets``, other than ``known``, of which those processes have only one end."""
    ends: dict[str, int] = {}
    for pid, its in targets.items():
        for fd, to in its.items():
            if to.startswith("pipe:") and to not in known:
                with contextlib.suppress(OSError):  # it was closed meanwhile
                    ends[to] = ends.get(to, 0) | os.lstat(f"/proc/{pid}/fd/{fd}").st_mode & _BOTH_ENDS
    return {pipe for pipe, found in ends.items() if found != _BOTH_ENDS}


def shared_files(targets: procfs.Targets, parent: int, outside: Mapping[str, list[tuple[int, int]]], known: Collection[int]) -> set[int]:
    """Return the inode numbers, other than ``known``, of the files in ``targets`` that may share their offset with another process.

    That is ``parent``, or one in ``outside``, the result of :meth:`mig.inspect.late_holders.LateHolders.open_paths`.
    """
    names, found = {to for to in procfs.targets([parent]).get(parent, {}).values() if to.startswith("/")}, set()
    for pid, its in targets.items():
        for fd, to in ((fd, to) for fd, to in its.items() if to in names or to in outside):
            with suppress_unless_shortage():
                if not stat.S_ISREG((st := os.stat(f"/proc/{pid}/fd/{fd}")).st_mode) or st.st_ino in known:
                    continue
                is_shared = to in names or any(_is_same(pid, fd, *other) for other in outside[to] if other[0] not in targets)
                if is_shared and not procfs.descriptor(pid, fd).flags & os.O_PATH:
                    found.add(st.st_ino)
    return found


def _is_same(pid: int, fd: int, other: int, others_fd: int) -> bool:
    try:
        return libc.kcmp(pid, procfs.live_thread(other), libc.KCMP_FILE, fd, others_fd) == 0
    except OSError as e:
        return e.errno == errno.EBADF  # the other process may have renumbered it too
