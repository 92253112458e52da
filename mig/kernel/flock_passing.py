"""Transfer a flock(2) lock from one open file description to another.

The kernel has no atomic transfer: one description must unlock before the other can lock, and a waiter could get in between. So waiters
are held in a ptrace stop for that moment. Their calls restart afterwards, and neither they nor their parents notice.
"""

from __future__ import annotations

import contextlib
import ctypes
import fcntl
import glob
import os
from collections.abc import Collection, Iterator
from pathlib import Path

from mig.kernel import filelocks, libc
from mig.kernel.filelocks import F_WRLCK
from mig.kernel.ptrace import Tracee, TraceeDied

NR_flock = 73
_libc = ctypes.PyDLL(None)
"""A libc handle whose calls do not release the GIL."""


def pass_flock(old: int, new: int, kind: int) -> bool:
    """Move the lock of type ``kind`` (F_RDLCK or F_WRLCK) from ``old`` to ``new``, two descriptions of one file.

    Call this within :func:`held_off`. Return False if another process got the lock in between:
    one that arrived just then, or that already has a tracer.
    """
    operation = (fcntl.LOCK_EX if kind == F_WRLCK else fcntl.LOCK_SH) | fcntl.LOCK_NB
    with _undisturbed():
        if kind != F_WRLCK:
            _libc.flock(new, operation)  # both can hold it, so there is no gap
        _libc.flock(old, fcntl.LOCK_UN)
        return bool(_libc.flock(new, operation) == 0)


@contextlib.contextmanager
def held_off(fds: Collection[int], pid: int | str = "self") -> Iterator[None]:
    """Keep all threads that wait for a flock on the files of these descriptors of ``pid`` in a ptrace stop during the block.

    This reads /proc/locks, which waits for an RCU grace period, so one block should cover all files.
    """
    held: list[Tracee] = []
    try:
        for tid in list(_waiting(pid, fds)) if fds else ():  # list all first, because interrupting one waiter wakes others
            with contextlib.suppress(OSError, TraceeDied):  # it has ended, or has a tracer
                t = Tracee(tid, 0, suspend_seccomp=False)
                t.stop()
                held.append(t)
        yield
    finally:
        for t in held:
            with contextlib.suppress(ProcessLookupError):
                t.detach()


def _waiting(holder: int | str, fds: Collection[int]) -> Iterator[int]:
    """Yield the threads that sleep in flock(2) on the locked files of these descriptors of ``holder``."""
    files, ids = {libc.identity(f"/proc/{holder}/fd/{fd}") for fd in fds}, {filelocks.file_of(holder, fd) for fd in fds}
    shown = filelocks.shown("FLOCK")
    # in a container the kernel hides a lock that somebody took who has ended, and who waits for it
    is_complete = ids <= {file for _, file, waits in shown if not waits}
    pids = {pid for pid, file, waits in shown if waits and file in ids} if is_complete else ["[0-9]*"]
    for path in (path for pid in pids for path in glob.iglob(f"/proc/{pid}/task/[0-9]*/")):
        with contextlib.suppress(OSError, ValueError):
            # asked for its system call, a thread that runs is waited for
            if "lock" in Path(f"{path}wchan").read_text():
                number, theirs, *_ = Path(f"{path}syscall").read_text().split(" ")
                if int(number) == NR_flock and libc.identity(f"{path}fd/{int(theirs, 16)}") in files:
                    yield int(path.split("/")[4])


@contextlib.contextmanager
def _undisturbed() -> Iterator[None]:
    """Run the block with real-time priority, if permitted, so that it is not preempted."""
    before, param = os.sched_getscheduler(0), os.sched_getparam(0)
    try:
        os.sched_setscheduler(0, os.SCHED_FIFO | os.SCHED_RESET_ON_FORK, os.sched_param(1))
    except OSError:  # a container without a share of real time
        yield
        return
    try:
        yield
    finally:
        os.sched_setscheduler(0, before, param)
