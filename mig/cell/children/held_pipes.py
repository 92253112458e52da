"""Keeps the pipes of a signalled process open until the rest of its process group has got the signal too.

kill(2) signals a group at once, but the keeper gets one report per deputy. Without this, the reader in an interrupted pipeline could see
the end of file before its own signal, and take its input for complete.
"""

from __future__ import annotations

import asyncio
import contextlib
import os
import socket
import stat
from collections.abc import Callable, Collection

from mig import losses
from mig.kernel import libc, procfs
from mig.kernel.ptrace import HARMLESS_SIGNALS

_EXAMINED, _MOST_HELD = 64, 512
"""How many of a process's lowest descriptors are examined, and how many pipes are held in all."""


class HeldPipes:
    """The write ends that are held for one guest. ``pids`` returns the host PIDs of its processes."""

    def __init__(self, pids: Callable[[], Collection[int]]) -> None:
        self._pids = pids
        self._timer: asyncio.TimerHandle | None = None
        self._is_alone = False
        self._examined: set[int] = set()
        self._held: dict[str, int] = {}

    def begin(self, seconds: float) -> None:
        """Enable :meth:`hold` until :meth:`release`, or for ``seconds``. Does nothing while it is enabled."""
        if self._timer is None:
            self._timer = asyncio.get_running_loop().call_later(seconds, self.release)
            self._is_alone = len(self._pids()) < 2

    def hold(self, pid: int, sig: int) -> None:
        """Hold the pipes of a process that is about to get ``sig``."""
        if self._timer is None or self._is_alone or sig in HARMLESS_SIGNALS or pid in self._examined:
            return
        self._examined.add(pid)
        try:
            status, thread = procfs.status(pid), procfs.live_thread(pid)
            is_fatal = not (status.sig_caught | status.sig_ignored | status.sig_blocked) >> sig - 1 & 1
            for fd in sorted(map(int, os.listdir(f"/proc/{thread}/fd")))[:_EXAMINED]:
                with contextlib.suppress(FileNotFoundError):  # it was closed
                    self._hold_one(pid, fd, f"/proc/{thread}/fd/{fd}", is_fatal=is_fatal)
        except OSError as e:
            losses.warn_of_shortage("one of its processes may have seen the end of a pipe before a signal for its group", e)

    def _hold_one(self, pid: int, fd: int, link: str, *, is_fatal: bool) -> None:
        if (target := os.readlink(link)) in self._held or len(self._held) >= _MOST_HELD:
            return
        end = None
        if target.startswith("pipe:") and os.lstat(link).st_mode & stat.S_IWUSR:
            end = _reopen(link, target)
        elif target.startswith("socket:") and is_fatal:  # a duplicate would stay in the epoll sets of a process that closes it
            end = _socket_pair_end(libc.pidfd_getfd(pid, fd))
        if end is not None:
            self._held[target] = end

    def release(self) -> None:
        """Close all that is held. Idempotent."""
        if self._timer is not None:
            self._timer.cancel()
        for fd in self._held.values():
            os.close(fd)
        self._timer, self._examined, self._held = None, set(), {}


def _reopen(link: str, target: str) -> int | None:
    """Return a new write end of the pipe ``target``, or None if ``link`` leads to another file by now."""
    place = os.open(link, os.O_PATH | os.O_CLOEXEC)
    try:
        ours = f"/proc/self/fd/{place}"
        return os.open(ours, os.O_WRONLY | os.O_NONBLOCK | os.O_CLOEXEC) if os.readlink(ours) == target else None
    finally:
        os.close(place)


def _socket_pair_end(fd: int) -> int | None:
    """Return ``fd`` if it is an unnamed unix socket, which Node.js and ksh use as a pipe. Close any other: its address must become free."""
    try:
        s = socket.socket(fileno=fd)
    except OSError:  # the process has reused the number
        os.close(fd)
        return None
    with s:
        return s.detach() if s.family == socket.AF_UNIX and not s.getsockname() else None
