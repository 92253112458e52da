"""Sends a guest's root its parent-death signal. Its parent in the cell is a placeholder, which never exits."""

from __future__ import annotations

import asyncio
import contextlib
import signal
from collections.abc import Callable

from mig.agent.deputy_handle import DeputyHandle
from mig.agent.guest import HomeGuest
from mig.deputy import link
from mig.kernel import procfs
from mig.messages.children import ChildSignal, Origin

_POLL_S = 0.25


class ParentDeath:
    """The parent-death signal of one guest. ``forward`` sends a signal to the guest, and ``warn`` tells its user."""

    def __init__(self, guest: HomeGuest, deputy: DeputyHandle, forward: Callable[[ChildSignal], None], warn: Callable[[str], None]) -> None:
        self._guest, self._deputy, self._forward, self._warn = guest, deputy, forward, warn
        self._first_parent = guest.facts.ppid
        self._watch: asyncio.Future[None] | None = None
        self._signal = self._sent = 0
        self._from_deputy: set[int] = set()
        """The signals that the deputy has reported from a parent that had exited."""

    def set_signal(self, sig: int) -> None:
        """Replace the signal. Each restore sets it again, which must not cancel one that is due."""
        self._signal = sig
        if sig and self._watch is None:
            self._watch = self._guest.tasks.spawn(self._signal_at_death())
        if sig != signal.SIGKILL:  # that cannot arrive twice, and the deputy's also ends a guest that is stored
            self._guest.tasks.spawn(self._deputy.cancel_death_signal())

    def is_duplicate(self, s: link.Signal) -> bool:
        """Note a signal of the deputy, which may still have the original's request. Return whether the guest has already got it from us."""
        if s.code != link.SI_USER or s.pid != self._guest.facts.ppid or not _has_exited(s.pid):
            return False
        is_first = s.sig not in self._from_deputy
        self._from_deputy.add(s.sig)
        return is_first and s.sig == self._sent

    async def _signal_at_death(self) -> None:
        f = self._guest.facts
        if f.ppid != self._first_parent and _has_exited(f.ppid):  # the job was restarted without its parent
            return
        with contextlib.suppress(ProcessLookupError):  # the root has exited
            is_late = procfs.stat(f.pid).ppid != f.ppid
            while procfs.stat(f.pid).ppid == f.ppid:
                await asyncio.sleep(_POLL_S)
            await asyncio.sleep(_POLL_S)  # a part's parent is a deputy, which may only be getting replaced
            if not (sig := self._signal) or sig in self._from_deputy or self._guest.pid != f.pid or not _has_exited(f.ppid):
                return
            if is_late:  # the request may have come after the exit, and then no signal is due
                self._warn(
                    f"it gets no signal for the exit of its parent {f.ppid}, which came before home heard of its PR_SET_PDEATHSIG; "
                    "if it must end with its parent, run it without moves or checkpoints"
                )
            else:
                self._sent = sig
                self._forward(ChildSignal(pid=f.pid, sig=sig, origin=Origin(pid=f.ppid, uid=f.uid)))


def _has_exited(pid: int) -> bool:
    try:
        return procfs.stat(pid).is_exiting  # the kernel sends the signal before the process is a zombie
    except ProcessLookupError:
        return True
