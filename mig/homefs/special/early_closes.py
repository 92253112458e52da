"""Warn when a watcher at home gets ``IN_CLOSE_WRITE`` for a file that the guest is still writing.

:mod:`.kept_writers` hides most moves from watchers. This reports the closes that it cannot hide, but only if a program watches for them.
"""

from __future__ import annotations

import contextlib
import os
from collections.abc import Callable, Collection, Iterator

from mig import escaping, process_names
from mig.kernel import inotify, libc, process_scan, procfs

_OURS = {*process_names.NAMES.values(), process_names.STANDBY}


def report(paths: Collection[str], occasion: str, warn: Callable[[str], None]) -> None:
    """Warn about the first of ``paths`` that is watched. One pass over /proc takes about 10 ms on a desktop."""
    inodes: dict[int, list[tuple[int, str]]] = {}
    for path in paths:
        for watchable in (path, os.path.dirname(path)):
            with contextlib.suppress(OSError):  # it was removed
                device, inode = libc.identity(watchable)
                inodes.setdefault(inode, []).append((device, path))
    if not inodes:
        return
    try:
        watches = list(_close_watches())
    except OSError as e:  # the end of a move must not fail for this
        what = f"a program at home may have been told that {escaping.shown(next(iter(paths)))} is complete (IN_CLOSE_WRITE)"
        warn(f"{occasion}, {what}; the search for it failed ({e.strerror}). Check the programs that watch the job's open files")
        return
    for pid, name, watch in watches:
        for device, path in inodes.get(watch.inode, ()):
            if device == watch.device or not (os.major(device) or os.major(watch.device)):  # btrfs and overlayfs show stat another one
                warn(
                    f"{occasion}, process {pid} ({escaping.shown(name)}) at home may have been told that {escaping.shown(path)} is "
                    "complete (IN_CLOSE_WRITE), although the job was still writing it. "
                    "Check what that program has done with it and with the job's other open files"
                )
                return


def _close_watches() -> Iterator[tuple[int, str, inotify.Watch]]:
    for pid, targets in procfs.targets(process_scan.pids(but={os.getpid()})).items():
        for fd in (fd for fd, target in targets.items() if target == inotify.TARGET):
            with contextlib.suppress(ProcessLookupError):
                if (name := procfs.comm(pid)) not in _OURS:
                    yield from ((pid, name, watch) for watch in inotify.watches(pid, fd) if watch.mask & inotify.IN_CLOSE_WRITE)
