"""Warn when a watcher at home gets ``IN_CLOSE_WRITE`` for a file that the guest is still writing.

:mod:`.kept_writers` hides most moves from watchers. This reports the closes that it cannot hide, but only if a program watches for them.
"""

from __future__ import annotations

import contextlib
import os
from collections.abc import Callable, Collection, Iterator

from mig import escaping, process_names
from mig.kernel import fanotify, inotify, libc, mount_api, process_scan, procfs

_OURS = {*process_names.NAMES.values(), process_names.STANDBY}


def report(paths: Collection[str], occasion: str, warn: Callable[[str], None]) -> None:
    """Warn about the first of ``paths`` that is watched. One pass over /proc takes about 10 ms on a desktop."""
    watchable: dict[tuple[int, int], dict[int, str]] = {}  # by the inode and mount of a mark, and then by device
    for path in paths:
        for watched in (path, os.path.dirname(path)):
            with contextlib.suppress(OSError):  # it was removed
                device, inode = libc.identity(watched)
                for key in ((inode, 0), (0, 0), (0, mount_api.place(watched)[0])):
                    watchable.setdefault(key, {}).setdefault(device, path)
    if not watchable:
        return
    try:
        watches = list(_close_watches())
    except OSError as e:  # the end of a move must not fail for this
        what = f"a program at home may have been told that {escaping.shown(next(iter(paths)))} is complete (IN_CLOSE_WRITE)"
        warn(f"{occasion}, {what}; the search for it failed ({e.strerror}). Check the programs that watch the job's open files")
        return
    for pid, name, watch in watches:
        for device, path in watchable.get((watch.inode, watch.mount), {}).items():
            may_be_same = not (os.major(device) or os.major(watch.device))  # btrfs and overlayfs show stat another one
            if watch.mount or device == watch.device or may_be_same:
                warn(
                    f"{occasion}, process {pid} ({escaping.shown(name)}) at home may have been told that {escaping.shown(path)} is "
                    "complete (IN_CLOSE_WRITE), although the job was still writing it. "
                    "Check what that program has done with it and with the job's other open files"
                )
                return


def _close_watches() -> Iterator[tuple[int, str, fanotify.Mark]]:
    for pid, targets in procfs.targets(process_scan.pids(but={os.getpid()})).items():
        for fd in (fd for fd, target in targets.items() if target in (inotify.TARGET, fanotify.TARGET)):
            with contextlib.suppress(ProcessLookupError):
                if (name := procfs.comm(pid)) not in _OURS:
                    watches = (fanotify.Mark(watch.device, watch.inode, 0, watch.mask) for watch in inotify.watches(pid, fd))
                    marks = watches if targets[fd] == inotify.TARGET else fanotify.marks(pid, fd)
                    yield from ((pid, name, mark) for mark in marks if mark.mask & inotify.IN_CLOSE_WRITE)
