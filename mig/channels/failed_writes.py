"""Detect a guest's writes to a pipe that has lost its reader. They leave no trace but SIGPIPE, which does not name the pipe."""

from __future__ import annotations

import contextlib
import math
import os
import signal
import stat
from collections.abc import Callable, Iterable

from mig.kernel import libc, procfs
from mig.kernel.tracepoints import Recorder

_NEW_PIPES = [f"syscalls/sys_enter_{call}" for call in ("pipe", "pipe2", "socketpair")]
_LOWEST_ADDRESS = 1 << 16
_FIRST_SAVED = 10
"""The lowest number at which a shell saves a descriptor during a redirection."""


def dies_of_sigpipe(pids: Callable[[], Iterable[int]]) -> bool:
    """Return whether the guest is one process that SIGPIPE kills. One that catches SIGCHLD is a shell, whose children may write."""
    try:
        s = procfs.status(found[0]) if len(found := list(pids())) == 1 else None
    except (ProcessLookupError, FileNotFoundError):  # it has exited, or its cell is gone
        return False
    sigpipe, sigchld = 1 << signal.SIGPIPE - 1, 1 << signal.SIGCHLD - 1
    return s is not None and not (s.sig_blocked | s.sig_ignored | s.sig_caught) & sigpipe and not s.sig_caught & sigchld


def _descriptors(first: int, second: int, third: int) -> set[int]:
    """Return the descriptors to which a system call with these arguments may write. Without a buffer it is splice, tee or sendfile."""
    return {argument & 0xFFFFFFFF for argument in ((first,) if second >= _LOWEST_ADDRESS else (first, second, third))}


def _is_other_stream(pid: int, number: int, inode: int) -> bool:
    """Return whether a descriptor can raise SIGPIPE, and is not the pipe ``inode``."""
    try:
        kind, its = libc.type_and_inode(f"/proc/{procfs.live_thread(pid)}/fd/{number}")
    except (FileNotFoundError, ProcessLookupError, PermissionError):  # it is closed, or its process exits
        return False
    return kind in (stat.S_IFIFO, stat.S_IFSOCK) and its != inode


class FailedWrites:
    """The writes that fail from now on in the pipe with our descriptor ``fd``. The guest's processes ``pids`` are in ``cgroup``.

    A SIGPIPE counts if its system call has a descriptor number under which the process had the pipe. A process that is started later is
    taken to inherit those numbers, until the guest creates another pipe or socket pair. Until then it also counts on standard output or
    error if a shell has redirected that to a file for the moment. The constructor raises ``OSError``.
    """

    def __init__(self, fd: int, pids: Callable[[], Iterable[int]], cgroup: str) -> None:
        self._has_any, self._first_pipe_ns = False, math.inf
        with contextlib.ExitStack() as stack:
            self._new_pipes = [
                stack.enter_context(contextlib.closing(Recorder(event, "common_pid != 0", (), cgroup=cgroup, pages=1, keeps_first=True)))
                for event in _NEW_PIPES
            ]
            signals = Recorder("signal/signal_generate", f"sig == {signal.SIGPIPE:d}", (), cgroup=cgroup, keeps_first=True, arguments=True)
            self._signals = stack.enter_context(contextlib.closing(signals))
            key = f"pipe:[{(inode := os.fstat(fd).st_ino)}]"
            self._numbers = {pid: {n for n, target in its.items() if target == key} for pid, its in procfs.targets(pids()).items()}
            self._inherited = set[int]().union(*self._numbers.values())
            self._redirected: set[int] = set()
            if max(self._inherited, default=_FIRST_SAVED) >= _FIRST_SAVED:  # there is none if the scan has raced with the redirection
                self._redirected = {n for n in (1, 2) if not any(_is_other_stream(pid, n, inode) for pid in self._numbers)}
            self._recording = stack.pop_all()

    def has_any(self) -> bool:
        """Return whether a write has failed, even with SIGPIPE ignored, or there were too many signals to tell."""
        samples, is_overrun = self._signals.take()
        self._first_pipe_ns = min([self._first_pipe_ns, *(s.time_ns for recorder in self._new_pipes for s in recorder.take()[0])])
        for s in samples:
            numbers = self._numbers.get(s.pid, set())
            if s.time_ns < self._first_pipe_ns:
                numbers = self._numbers.get(s.pid, self._inherited) | self._redirected
            self._has_any |= not numbers.isdisjoint(_descriptors(*s.values))
        self._has_any |= is_overrun
        return self._has_any

    def close(self) -> None:
        """Stop recording. Idempotent."""
        self._recording.close()
