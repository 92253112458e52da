"""Home's side of a guest's lease: it grants keepers what :mod:`mig.checkpoints.lease` permits, and declares a silent host lost."""

from __future__ import annotations

import asyncio
import contextlib
import time

from mig import timeouts
from mig.agent.guest import HomeGuest
from mig.agent.keeper_link import KeeperLink
from mig.agent.keepers import Keepers
from mig.agent.lifecycle import CellLost, Move
from mig.agent.recovery.guard_link import GuardLink
from mig.agent.resources.mmap_conflict import ConflictResolver
from mig.agent.stall_reason import Cause
from mig.checkpoints import lease
from mig.messages import home

RENEWED_S = 1.0
"""Seconds between two renewals of the lease."""


class LeaseServer:
    """Renews one guest's lease while its keeper is heard and its guard permits.  The lease fences the old copy before a restart."""

    def __init__(self, guest: HomeGuest, keepers: Keepers, guard: GuardLink, conflicts: ConflictResolver) -> None:
        self._guest, self._keepers, self._guard, self._conflicts = guest, keepers, guard, conflicts
        self._permits = lease.Leases()
        self._is_stalled = self._host_reports_stall = False

    def start(self) -> None:
        """Begin to renew the lease and to watch the host."""
        self._guest.tasks.supervise(self._renew)
        self._guest.tasks.supervise(self._watch)

    async def grant(self, k: KeeperLink, *, has_asked: bool = False) -> None:
        """Tell this keeper for how long its copy may run.  One that ``has_asked`` is silent only because it waits for the answer."""
        silent_s = 0.0 if has_asked else k.silent_s
        self._permits, until = lease.grant(
            self._permits, k.epoch, time.monotonic(), silent_s=silent_s, guard_s=self._guard.left_s, slow=timeouts.factor()
        )
        with contextlib.suppress(OSError):  # the reader of this link reports its end
            await k.send(home.MayRun(until=int(until * 1e9) + k.clock_offset, expires=k.to_keeper_time(int(until * 1e9))))

    def forget(self, epoch: int) -> None:
        """Drop the lease of a copy that is known to be gone, so that a restart need not wait for it."""
        self._permits = lease.ended(self._permits, epoch)

    def expires_in(self) -> float:
        """Return the seconds until no copy can run any more, if no lease is renewed."""
        return lease.remaining_s(self._permits, time.monotonic())

    def on_host_stall(self, why: str) -> None:
        """Show the keeper's report. It cannot know why a lease has ended, so the guard's reason, which hides it, is updated first."""
        self._host_reports_stall = bool(why)
        self._report_guard()
        self._guest.stalls.set(Cause.KEEPER, why)

    async def _renew(self) -> None:
        while True:
            if (k := self._keepers.current) is not None and k.silent_s < lease.SILENT_S:
                self._report_guard()
                self._guest.stalls.set(Cause.FILE, self._conflicts.waits_for)
                await self.grant(k)
            await asyncio.sleep(RENEWED_S)

    def _report_guard(self) -> None:
        """Show whether the guest waits for its guard's permission."""
        waits = lease.waits_for_guard(self._guard.left_s, host_reports_stall=self._host_reports_stall)
        g, why = self._guest, self._guard.stall_reason if waits else ""
        g.stalls.set(Cause.GUARD, why)
        if bool(why) != self._is_stalled:
            self._is_stalled = bool(why)
            g.emit("guard", "stands still" if why else "goes on", reason=why or "it is permitted again", to=g.row.where)

    async def _watch(self) -> None:
        g, sure = self._guest, time.monotonic()
        while True:
            await asyncio.sleep(RENEWED_S / 2)
            now, k, life = time.monotonic(), self._keepers.current, g.life
            sure = sure if life.word == Move.IN_DOUBT.value else now
            silent = k.silent_s if k is not None else 0.0
            expired = silent > lease.LEASE_S * timeouts.factor() and g.row.where != g.row.home  # a stored guest's keeper is quiet
            waits = f"its host {g.row.where} is silent, so it is paused; if that lasts it restarts from its checkpoint"
            g.stalls.set(Cause.SILENT_HOST, waits if expired else "")
            why = ""
            if lease.is_lost(dead=life.is_host_dead, silent_s=silent, doubt_s=now - sure, slow=timeouts.factor()):
                why = f"{g.row.where if life.is_host_dead else 'the node to which it was moved'} is silent"
            elif life.awaits_next_keeper and (copy := self._keepers.next) is not None and copy.silent_s > timeouts.SILENCE():
                why = f"its keeper on {g.row.where} exited unexpectedly"
            if why and g.can_restart:
                g.post(CellLost(why))
