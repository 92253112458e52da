"""The end of a guest as its user sees it at home: last output, exit status, and our messages on its standard error."""

from __future__ import annotations

import asyncio
import logging
import os
import select
import signal
import stat
from collections.abc import Awaitable

from mig.agent.stall_reason import Cause, StallReasons
from mig.kernel import libc
from mig.kernel.fullio import write_all

log = logging.getLogger(__name__)

UNRELIABLE = os.EX_IOERR
"""Exit status of a job that succeeded by its own account, but whose output is incomplete or inconsistent."""
_INTERRUPTS = {signal.SIGHUP, signal.SIGINT, signal.SIGQUIT, signal.SIGTERM, signal.SIGKILL}
_SHOWN_AFTER_S = 2.0


class ExitReport:
    """Of the guest whose deputy is ``pid``."""

    def __init__(self, pid: int, stalls: StallReasons) -> None:
        self._pid, self._stalls = pid, stalls
        self._warnings: list[str] = []
        self._unreliable = False
        self._interrupted: asyncio.Future[int] | None = None

    def warn(self, text: str, *, unreliable: bool) -> None:
        """Print this when the guest ends; ``unreliable``: and do not report success."""
        self._warnings.append(text)
        self._unreliable |= unreliable

    def interrupt(self, sig: int) -> None:
        """The deputy got a signal: one that ends a writer blocked on a full pipe ends :meth:`flush`."""
        if sig in _INTERRUPTS and self._interrupted is not None and not self._interrupted.done():
            self._interrupted.set_result(sig)

    async def flush(self, delivered: Awaitable[None]) -> int:
        """Wait until the last output is ``delivered``, however slow its reader is.  Returns the signal that ended the wait, or 0."""
        done = asyncio.ensure_future(delivered)
        self._interrupted = asyncio.get_running_loop().create_future()
        either: list[asyncio.Future[int] | asyncio.Future[None]] = [done, self._interrupted]
        try:
            if not (await asyncio.wait(either, timeout=_SHOWN_AFTER_S, return_when=asyncio.FIRST_COMPLETED))[0]:
                self._stalls.set(Cause.OUTPUT, "it has finished, and waits until its last output is read")
                await asyncio.wait(either, return_when=asyncio.FIRST_COMPLETED)
            if not done.done():
                return self._interrupted.result()
            done.result()
            return 0
        finally:
            done.cancel()

    def status(self, status: int) -> int:
        """The wait status for a guest that ended with ``status``."""
        return UNRELIABLE << 8 if self._unreliable and not status else status

    def print_warnings(self, what: str, *, into_files: bool = True) -> None:
        """On the deputy's standard error.  Not ``into_files`` while a checkpoint remains: undo would take that for another's write."""
        if not self._warnings:
            return
        text = "".join(f"mosrun: {what}: {line}\n" for line in dict.fromkeys(self._warnings))
        try:
            fd = libc.pidfd_getfd(self._pid, 2)
            try:
                writable = select.poll()
                writable.register(fd, select.POLLOUT)
                if (into_files or not stat.S_ISREG(os.fstat(fd).st_mode)) and writable.poll(0):
                    write_all(fd, text.encode(errors="replace")[: select.PIPE_BUF])
            finally:
                os.close(fd)
        except OSError as e:  # it has no standard error; the events say the same
            log.info("nothing can be printed on its standard error: %s", e)
