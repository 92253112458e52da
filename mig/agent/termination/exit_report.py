"""The end of a guest as its user sees it at home: last output, exit status, and warnings on its standard error."""

from __future__ import annotations

import asyncio
import os
import signal
from collections.abc import Awaitable, Callable

from mig import job_stderr, losses
from mig.agent.guest import HomeGuest
from mig.agent.keeper_link import KeeperLink
from mig.agent.split.relatives import job_root
from mig.agent.stall_reason import Cause
from mig.messages import home

UNRELIABLE = os.EX_IOERR
"""The exit status of a job that exited with 0, but whose output is incomplete or inconsistent."""
_INTERRUPTS = {signal.SIGHUP, signal.SIGINT, signal.SIGQUIT, signal.SIGTERM, signal.SIGKILL}
_SHOWN_AFTER_S = 2.0
MAX_WARNINGS = 100
STDERR_LINGER_S = 1.5
"""How long a closed standard error stays open for warnings. The keeper reports them once a second."""


class ExitReport:
    """Collects warnings during a guest's life, and applies them to its exit."""

    def __init__(self, guest: HomeGuest) -> None:
        self._guest = guest
        self._warnings: list[str] = []
        self._printed: set[str] = set()
        self._parent = guest.facts.ppid, guest.facts.uid, guest.who.start
        self.unreliable = False
        self._interrupted: asyncio.Future[int] | None = None

    def warn(self, text: str, *, unreliable: bool) -> None:
        """Add a warning to print when the guest exits. ``unreliable``: also turn exit status 0 into :data:`UNRELIABLE`."""
        if text not in self._warnings and (len(self._warnings) < MAX_WARNINGS or (unreliable and not self.unreliable)):
            self._warnings.append(text)
        self.unreliable |= unreliable

    def take_losses(self) -> None:
        """Add what this agent has reported to :mod:`mig.losses`."""
        for loss in losses.take(self._guest.node.name):
            self.warn(loss, unreliable=True)
        for warning in losses.take_warnings(self._guest.node.name):
            self.warn(warning, unreliable=False)

    def reset(self) -> None:
        """Forget the warnings that the root's exit has reported."""
        self._warnings, self._printed, self.unreliable = [], set(), False

    @property
    def lines(self) -> list[str]:
        return list(self._warnings)

    @property
    def warnings(self) -> str:
        return "; ".join(self._warnings)

    def interrupt(self, sig: int) -> None:
        """Abort :meth:`flush` if the deputy got a signal that would kill a writer blocked on a full pipe."""
        if sig in _INTERRUPTS and self._interrupted is not None and not self._interrupted.done():
            self._interrupted.set_result(sig)

    async def flush(self, delivered: Awaitable[None], until: str = "its last output is read") -> int:
        """Wait until the last output is ``delivered``, however slow its reader is. Return the signal that interrupted the wait, or 0."""
        done = asyncio.ensure_future(delivered)
        self._interrupted = asyncio.get_running_loop().create_future()
        either: list[asyncio.Future[int] | asyncio.Future[None]] = [done, self._interrupted]
        try:
            if not (await asyncio.wait(either, timeout=_SHOWN_AFTER_S, return_when=asyncio.FIRST_COMPLETED))[0]:
                self._guest.stalls.set(Cause.OUTPUT, f"it has finished, and waits until {until}")
                await asyncio.wait(either, return_when=asyncio.FIRST_COMPLETED)
            if not done.done():
                return self._interrupted.result()
            done.result()
            return 0
        finally:
            done.cancel()
            self._guest.stalls.clear(Cause.OUTPUT)

    def status(self, status: int) -> int:
        """Return the wait status to report for a guest that exited with wait status ``status``."""
        return UNRELIABLE << 8 if self.unreliable and not status else status

    def print_warnings(self, what: str, *, into_files: bool = True) -> None:
        """Print the new warnings on the job's standard error, or else on its parent's. See :func:`mig.job_stderr.warn`."""
        if new := self._unprinted():
            left = job_stderr.warn(job_root(self._guest.pid), what, new, into_files=into_files)
            left = job_stderr.warn_parent(*self._parent, what, left, into_files=into_files)
            self._printed |= set(new) - set(left)

    async def print_through_survivors(self, what: str, keeper: KeeperLink) -> None:
        """Have the keeper print the new warnings if standard error is a file, so that the survivors' position in it advances."""
        if (new := self._unprinted()) and (path := job_stderr.file_path(job_root(self._guest.pid))):
            done = await keeper.print(home.Print(path=path, what=what, lines=new))
            self._printed.update(new if done else ())

    def _unprinted(self) -> list[str]:
        return [text for text in self._warnings if text not in self._printed]

    async def close_stderr(self, close: Callable[[], None]) -> None:
        """Print the warnings so far after a moment, and call ``close``. GNU programs close their standard error just before they exit."""
        await asyncio.sleep(STDERR_LINGER_S)
        if job_root(self._guest.pid) == self._guest.pid:  # a part's are printed elsewhere, at its exit
            self.print_warnings(self._guest.name, into_files=False)
        close()
