"""Take the written part of an interrupted write back out of a pipe that cannot grow, so that the whole call can be restarted.

A pipe cannot shrink while it is full. So with a slow reader, each freeze that enlarges it brings it closer to its limit.
"""

from __future__ import annotations

import contextlib
import fcntl
import os
from collections.abc import Container
from functools import cached_property

from mig.kernel import fifo, process_scan, procfs

_UNRELATED_WAITS = {0, 34, 35, 61, 128, 130, 202, 230, 247}
"""The calls that room in a pipe does not end: read, pause, the sleeps, and the waits for a child, a signal or a futex."""


class Writers:
    """The other writers of pipes at one moment. The threads in ``stopped`` are frozen or in a ptrace stop."""

    def __init__(self, stopped: Container[int]) -> None:
        self._stopped = stopped

    @cached_property
    def _targets(self) -> procfs.Targets:
        return procfs.targets(pid for pid in process_scan.pids() if pid != os.getpid())

    def are_idle(self, pipe: procfs.Descriptor) -> bool:
        """Return whether nobody would write to ``pipe`` as soon as it has room, and nobody writes packets to it."""
        name = os.path.basename(pipe.target)  # a FIFO has another path in another mount namespace
        for pid, fd in ((pid, fd) for pid, its in self._targets.items() for fd, target in its.items() if target.endswith(name)):
            with contextlib.suppress(ProcessLookupError):
                other = procfs.descriptor(pid, fd)
                is_writer = other.ino == pipe.ino and other.flags & os.O_ACCMODE != os.O_RDONLY
                if is_writer and (other.flags & os.O_DIRECT or not all(self._is_idle(pid, tid) for tid in procfs.threads(pid))):
                    return False
        return True

    def _is_idle(self, pid: int, tid: int) -> bool:
        with contextlib.suppress(ProcessLookupError):
            return tid in self._stopped or ((call := procfs.syscall(pid, tid)) is not None and call.nr in _UNRELATED_WAITS)
        return True


def take_back(tid: int, fd: int, written: bytes) -> tuple[bool, bool]:
    """Remove ``written`` from the end of the pipe that is the thread's descriptor ``fd``. Its other writers must be idle.

    Return whether the pipe ended with it, and whether the other data is intact. Raises ``OSError`` only while the pipe is unchanged.
    """
    pipe = os.open(f"/proc/{tid}/fd/{fd}", os.O_RDWR | os.O_NONBLOCK | os.O_CLOEXEC)
    try:
        size = fcntl.fcntl(pipe, fcntl.F_GETPIPE_SZ)
        unread = fifo.take(pipe, size)
        is_unread = unread.endswith(written)
        try:
            return is_unread, fifo.prepend(pipe, unread[: -len(written)] if is_unread else unread, size)[1]
        except OSError:
            return is_unread, False
    finally:
        os.close(pipe)
