"""Keeps the deputy's parent from reaping it until the guest has ended.

SIGKILL ends the deputy at once, and the guest a round trip later. A parent whose ``wait`` returned in between would find the guest's locks
and ports in use, and the guest could still overwrite its files.

The kernel reports a process's exit only when its other threads are released, and it releases a traced thread only when the tracer has
waited for it. So the deputy creates a thread, which exits as soon as the agent traces it. That zombie takes no part in signals or stops.
It also delays the deputy's pidfd, so the agent learns of the death from a socket whose other end only the deputy has.
"""

from __future__ import annotations

import asyncio
import contextlib
import os
import socket
from collections.abc import Callable

from mig.kernel import procfs, ptrace

_FIRST_POLL_S, _LONGEST_POLL_S = 0.001, 0.25


class ExitLatch:
    """The latch of deputy ``pid``. All methods must run in one thread, which is the tracer. If that dies, the latch is released."""

    def __init__(self, pid: int) -> None:
        self._pid, self._tid = pid, 0
        self._is_released = False

    async def hold(self, order: Callable[[int], None]) -> bool:
        """Set the latch, and return when the deputy has closed its socket: True if it has died and cannot be reaped yet.

        ``order`` passes the socket to the deputy. Raises ``OSError``.
        """
        loop = asyncio.get_running_loop()
        ours, theirs = socket.socketpair()
        with ours:
            ours.setblocking(False)
            with theirs:
                order(theirs.fileno())
            with contextlib.suppress(ConnectionError):
                if await loop.sock_recv(ours, 1) and not self._is_released:
                    self._seize()
                    ours.shutdown(socket.SHUT_WR)  # the thread exits
                    await self._wait_for_zombie()
                    while await loop.sock_recv(ours, 4096):
                        pass
        return bool(self._tid) and procfs.is_exiting(self._pid)

    def _seize(self) -> None:
        for tid in procfs.threads(self._pid)[1:2]:
            ptrace.ptrace(ptrace.PTRACE_SEIZE, tid)
            self._tid = tid

    async def _wait_for_zombie(self) -> None:
        delay = _FIRST_POLL_S
        while self._tid and not self._has_exited():
            await asyncio.sleep(delay)
            delay = min(2 * delay, _LONGEST_POLL_S)
        if self._is_released:
            self.release()

    def _has_exited(self) -> bool:
        """Return whether the thread is a zombie. Resumes it if a SIGSTOP has come first, or the deputy's next stop would never complete."""
        found = os.waitid(os.P_PID, self._tid, os.WEXITED | os.WSTOPPED | os.WNOHANG | os.WNOWAIT | ptrace.WALL)
        if found is not None and found.si_code == os.CLD_TRAPPED:
            with contextlib.suppress(ProcessLookupError):  # it was killed
                ptrace.ptrace(ptrace.PTRACE_CONT, self._tid, 0, ptrace.passed_on(found.si_status << 8 | 0x7F))
            return False
        return found is not None

    def release(self) -> None:
        """Let the parent reap the deputy once it has exited. If the thread still runs, :meth:`hold` completes this. Idempotent."""
        self._is_released = True
        if self._tid and self._has_exited():
            os.waitpid(self._tid, ptrace.WALL)
            self._tid = 0
