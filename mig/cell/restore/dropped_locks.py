"""Retake the POSIX locks that a restore has dropped.

CRIU takes a process's locks before it maps its files, and closing the descriptor of a mapping drops all of them on that file. Home's file
server ignores that close, but the kernel does not for local files: a memfd, unlinked shared memory, or a deleted file at home.
"""

from __future__ import annotations

import contextlib
from collections.abc import Callable, Iterable

from mig.criu import images
from mig.deputy.release_locks import OwnLocks
from mig.deputy.remote_syscalls import injecting
from mig.kernel import filelocks, libc, procfs
from mig.kernel.filelocks import Lock, last
from mig.kernel.ptrace import TraceeDied

Dropped = dict[tuple[int, int], list[Lock]]
"""Locks by host PID and descriptor."""


def find(img: str, pids: Callable[[], Iterable[int]], home_device: int) -> Dropped:
    """Return the locks of the images ``img`` that the frozen guest lacks. ``home_device`` is that of its FUSE mount, if any."""
    wanted: dict[int, dict[int, list[Lock]]] = {}
    for e in images.locks(img):
        if e.flag == images.FL_POSIX:
            wanted.setdefault(e.pid, {}).setdefault(e.fd, []).append((e.type, e.start, last(e.start, e.length)))
    dropped: Dropped = {}
    for pid in pids() if wanted else ():
        with contextlib.suppress(ProcessLookupError, FileNotFoundError):  # it was killed
            for fd, locks in wanted.get(procfs.inner(pid), {}).items():
                if libc.identity(f"/proc/{pid}/fd/{fd}")[0] != home_device and "POSIX" not in filelocks.held(pid, fd):
                    dropped[pid, fd] = locks
    return dropped


def retake(dropped: Dropped) -> list[str]:
    """Make each frozen process take its locks, and return a sentence for each failure. CRIU must have detached."""
    lost = []
    for (pid, fd), locks in dropped.items():
        who, file = "one of its processes", f"descriptor {fd}"  # if it has been killed
        try:
            who, file = f"process {procfs.inner(pid)}", procfs.readlink(f"/proc/{pid}/fd/{fd}")
            with injecting(pid) as (thread, scratch):
                own = OwnLocks(thread, scratch, fd)
                for lock in locks:
                    own.set(lock)
        except (OSError, TraceeDied) as e:
            lost.append(f"{who} lost its record locks on {file} in a move ({e})")
    return lost
