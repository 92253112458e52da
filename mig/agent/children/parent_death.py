"""Reports the exit of a guest's parent to the keeper, and sends the root its parent-death signal.

Its parent in the cell is a placeholder, which does not exit while it wants one.
"""

from __future__ import annotations

import asyncio
import os
import signal
from collections.abc import Callable

from mig import losses
from mig.agent.deputy_handle import DeputyHandle
from mig.agent.guest import HomeGuest
from mig.agent.keepers import Keepers
from mig.agent.split.parent import ParentLink
from mig.deputy import link
from mig.kernel import portable, procfs
from mig.messages.children import ChildSignal, Origin, ParentDeathSignal, ParentExited

_POLL_S = 0.25


class ParentDeath:
    """The parent-death signal of one guest. ``forward`` sends a signal to the guest, and ``warn`` tells its user."""

    def __init__(
        self, guest: HomeGuest, keepers: Keepers, deputy: DeputyHandle, forward: Callable[[ChildSignal], None], warn: Callable[[str], None]
    ) -> None:
        self._guest, self._keepers, self._deputy, self._forward, self._warn = guest, keepers, deputy, forward, warn
        self._first_parent, self._parent = guest.facts.ppid, ParentLink()
        self._watch: asyncio.Future[None] | None = None
        self._signal = self._sent = 0
        self._is_cancelled = self._is_orphan = self._has_reported = False
        self._from_deputy: set[int] = set()
        """The signals that the deputy has reported from a parent that had exited."""

    def follow(self, parent: ParentLink) -> None:
        """Learn of the parent's exit from its guest's agent, because the guest is a part. The deputies only approximate that family."""
        self._parent = parent
        self._guest.tasks.spawn(self._report_when_orphaned())

    async def _report_when_orphaned(self) -> None:
        await self._parent.wait_until_orphaned()
        self.report_exit()

    async def watch_parent(self) -> None:
        """Wait for the parent's exit, and report it."""
        try:
            pidfd = portable.pidfd_open(self._first_parent)
        except OSError:  # it has exited, or is outside our PID namespace; the pongs tell
            return
        loop, has_exited = asyncio.get_running_loop(), asyncio.Event()
        loop.add_reader(pidfd, has_exited.set)
        try:
            await has_exited.wait()
        finally:
            loop.remove_reader(pidfd)
            os.close(pidfd)
        self.report_exit()

    def report_exit(self) -> None:
        """Tell the present keeper, once, if the parent has exited."""
        if not self._has_reported and (pid := self.exited_parent()) is not None:
            self._has_reported = True
            self._keepers.send(ParentExited(pid=pid))

    def exited_parent(self) -> int | None:
        """Return the PID of the parent that the root had when this agent started, if that has exited."""
        if self._guest.has_lost_parent:  # the deputy's parent is not the job's, even if it has the same PID
            return None
        if self._parent.agent:
            return self._guest.facts.ppid if self._parent.is_orphan else None
        try:
            if not self._is_orphan and self._first_parent > 1 and procfs.stat(self._guest.pid).ppid != self._first_parent:
                self._is_orphan = _has_exited(self._first_parent)
        except ProcessLookupError:  # the root has exited
            pass
        except OSError as e:  # a signal may be waiting for this check; a later pong tells of the exit
            losses.warn_unhandled(e)
        return self._first_parent if self._is_orphan else None

    def set_signal(self, sig: int) -> None:
        """Replace the signal. Each restore sets it again, which must not cancel one that is due."""
        before, self._signal = self._signal, sig
        if sig and self._watch is None:
            self._watch = self._guest.tasks.supervise(self._signal_at_death)
        if self._parent.watches_parent:
            self._guest.tasks.spawn(self._parent.tell(ParentDeathSignal(sig=sig)))
        elif sig != signal.SIGKILL:  # that cannot arrive twice, and the deputy's also ends a guest that is stored
            self._guest.tasks.spawn(self._cancel_at_deputy(is_change=before not in (0, sig)))

    async def _cancel_at_deputy(self, *, is_change: bool) -> None:
        try:
            if not self._is_cancelled:
                await self._deputy.cancel_death_signal()
                self._is_cancelled = True
        except OSError as e:
            if is_change:
                self._warn(f"it may still get the signal that it had set with PR_SET_PDEATHSIG at home, which cannot be cancelled: {e}")

    def is_duplicate(self, s: link.Signal) -> bool:
        """Note a signal of the deputy, which may still have the original's request. Return whether the guest has already got it from us."""
        try:
            if s.code != link.SI_USER or s.pid != self._guest.facts.ppid or not _has_exited(s.pid):
                return False
        except OSError as e:  # the signal is still forwarded
            losses.warn_unhandled(e)
            return False
        is_first = s.sig not in self._from_deputy
        self._from_deputy.add(s.sig)
        return is_first and s.sig == self._sent

    async def _signal_at_death(self) -> None:
        f = self._guest.facts
        if self._parent.watches_parent:
            is_late = await self._parent.wait_until_orphaned()
        elif self._guest.has_lost_parent:
            self._warn(
                f"it was resumed without its parent {f.ppid}, and gets no signal for the exit of that process (PR_SET_PDEATHSIG); "
                "if it must not outlive its parent, kill it"
            )
            return
        elif f.ppid != self._first_parent and _has_exited(f.ppid):  # the job was restarted without its parent
            return
        else:
            try:
                is_late = procfs.stat(f.pid).ppid != f.ppid
                while procfs.stat(f.pid).ppid == f.ppid:
                    await asyncio.sleep(_POLL_S)
            except ProcessLookupError:  # the root has exited
                return
            await asyncio.sleep(_POLL_S)  # for a change that is under way, which an older keeper does not apply itself
            if not _has_exited(f.ppid):
                return
        if not (sig := self._signal) or sig in self._from_deputy or self._guest.pid != f.pid:
            return
        if is_late:  # the request may have come after the exit, and then no signal is due
            self._warn(
                f"it gets no signal for the exit of its parent {f.ppid}, which came before home heard of its PR_SET_PDEATHSIG; "
                "if it must end with its parent, run it without moves or checkpoints"
            )
        else:
            self._sent = sig
            self._forward(ChildSignal(pid=f.pid, sig=sig, origin=Origin(pid=f.ppid, uid=f.uid), parent_death=True))


def _has_exited(pid: int) -> bool:
    try:
        return procfs.stat(pid).is_exiting  # the kernel sends the signal before the process is a zombie
    except ProcessLookupError:
        return True
