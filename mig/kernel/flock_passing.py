"""A flock(2) lock passes from one open file description to another.

The kernel knows no such step: the one has to let go before the other can lock, and somebody may have waited for just that.  So whoever
waits is held for that moment, as a tracer holds a thread: its call begins again afterwards, and neither it nor its parent can tell.
"""

from __future__ import annotations

import contextlib
import ctypes
import fcntl
import glob
import os
from collections.abc import Iterator
from pathlib import Path

from mig.kernel import filelocks
from mig.kernel.filelocks import F_WRLCK
from mig.kernel.ptrace import Tracee, TraceeDied

NR_flock = 73
_libc = ctypes.PyDLL(None)
"""Calls without giving up the interpreter lock."""


def pass_flock(old: int, new: int, kind: int) -> bool:
    """Have ``new`` hold the lock that ``old`` has; False when somebody has got in between: one who came just then, or is traced already.

    ``kind``: F_RDLCK or F_WRLCK.  The descriptions are of one file.
    """
    operation = (fcntl.LOCK_EX if kind == F_WRLCK else fcntl.LOCK_SH) | fcntl.LOCK_NB
    with held_off(old), _undisturbed():
        _libc.flock(old, fcntl.LOCK_UN)
        return bool(_libc.flock(new, operation) == 0)


@contextlib.contextmanager
def held_off(fd: int) -> Iterator[None]:
    """Nobody waits for a lock of this file."""
    held: list[Tracee] = []
    try:
        for tid in list(_waiting(fd)):  # all of them first: who gives up wakes others
            with contextlib.suppress(OSError, TraceeDied):  # it has ended, or has a tracer
                t = Tracee(tid, 0, suspend_seccomp=False)
                t.stop()
                held.append(t)
        yield
    finally:
        for t in held:
            with contextlib.suppress(ProcessLookupError):
                t.detach()


def _waiting(fd: int) -> Iterator[int]:
    """Threads that sleep in flock(2) on the file of ``fd``, which has a lock."""
    file, shown = os.fstat(fd), filelocks.shown("FLOCK", filelocks.file_of("self", fd))
    # in a container the kernel hides a lock that somebody took who has ended, and who waits for it
    pids = {pid for pid, _, waits in shown if waits} if any(not waits for _, _, waits in shown) else ["[0-9]*"]
    for path in (path for pid in pids for path in glob.iglob(f"/proc/{pid}/task/[0-9]*/")):
        with contextlib.suppress(OSError, ValueError):
            # asked for its system call, a thread that runs is waited for
            if "lock" in Path(f"{path}wchan").read_text():
                number, theirs, *_ = Path(f"{path}syscall").read_text().split(" ")
                if int(number) == NR_flock and os.path.samestat(os.stat(f"{path}fd/{int(theirs, 16)}"), file):
                    yield int(path.split("/")[4])


@contextlib.contextmanager
def _undisturbed() -> Iterator[None]:
    """Not made to wait for a CPU, where the kernel lets us."""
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
