"""Home's side of a guest's lease: it tells keepers what :mod:`mig.checkpoints.lease` permits, and notices when that gives the guest up."""

from __future__ import annotations

import asyncio
import contextlib
import time
from collections.abc import Awaitable
from typing import Any, Protocol

from mig import timeouts
from mig.agent.keeper_link import KeeperLink
from mig.agent.recovery.checkpoints import Checkpoints
from mig.agent.recovery.guard_link import GuardLink
from mig.agent.resources.mmap_conflict import ConflictResolver
from mig.agent.stall_reason import Cause, StallReasons
from mig.checkpoints import lease
from mig.messages import home
from mig.model import GuestState
from mig.tasks import Tasks

RENEWED_S = 1.0
"""How often we tell the guest's keeper that it may run, as long as we hear that ourselves."""


class Owner(Protocol):
    """What is needed of the home agent."""

    row: GuestState
    host_dead: bool
    conflicts: ConflictResolver
    stalls: StallReasons
    tasks: Tasks

    def present(self) -> tuple[int, KeeperLink | None]: ...
    def change(self, **changes: Any) -> None: ...
    def event(self, kind: str, outcome: str, *, reason: str = "", **more: Any) -> Awaitable[None]: ...
    def lost(self, why: str) -> Awaitable[None]: ...


class LeaseServer:
    """Of one guest."""

    def __init__(self, agent: Owner, checkpoints: Checkpoints, guard: GuardLink) -> None:
        self._agent, self._checkpoints, self._guard = agent, checkpoints, guard
        self._permits = lease.Permits()
        self._stands = False
        self.begun = False
        """Whether the guest runs by permission."""

    def begin(self) -> None:
        """From now on it does.  Idempotent."""
        if not self.begun:
            self.begun = True
            self._agent.tasks.spawn(self._renew())
            self._agent.tasks.spawn(self._watch())

    async def permit(self, k: KeeperLink) -> None:
        """Tell this keeper for how long its copy may run."""
        self._permits, until = lease.grant(
            self._permits, k.epoch, time.monotonic(), silent_s=k.silent_s, guard_s=self._guard.left_s, slow=timeouts.factor()
        )
        with contextlib.suppress(OSError):  # the reader of this link reports its end
            await k.send(home.MayRun(until=int(until * 1e9) + k.told_ahead, expires=k.its_time(int(until * 1e9))))

    def ended(self, epoch: int) -> None:
        """As :func:`mig.checkpoints.lease.ended`."""
        self._permits = lease.ended(self._permits, epoch)

    def stands_in(self) -> float:
        """As :func:`mig.checkpoints.lease.stands_in`."""
        return lease.stands_in(self._permits, time.monotonic())

    async def _renew(self) -> None:
        while True:
            if (k := self._agent.present()[1]) is not None and k.silent_s < lease.SILENT_S:
                self._tell_standing()
                await self.permit(k)
            await asyncio.sleep(RENEWED_S)

    def _tell_standing(self) -> None:
        """The guest stands still, or goes on, by what others permit."""
        a, why = self._agent, self._guard.standing
        a.stalls.set(Cause.GUARD, why)
        a.stalls.set(Cause.FILE, a.conflicts.waits_for)
        if bool(why) != self._stands:
            self._stands = bool(why)
            told = ("stands still", why) if why else ("goes on", "it is permitted again")
            a.tasks.spawn(a.event("guard", told[0], reason=told[1], to=a.row.where))

    async def _watch(self) -> None:
        a, sure = self._agent, time.monotonic()
        while True:
            await asyncio.sleep(RENEWED_S / 2)
            now, k = time.monotonic(), a.present()[1]
            sure = sure if a.row.state == "in-doubt" else now
            silent = k.silent_s if k is not None else 0.0
            expired = silent > lease.LEASE_S * timeouts.factor() and a.row.where != a.row.home  # a stored guest's keeper is quiet
            waits = f"its host {a.row.where} is silent, and it runs only while it is heard; if that lasts it restarts from its checkpoint"
            a.stalls.set(Cause.SILENT_HOST, waits if expired else "")
            if lease.given_up(dead=a.host_dead, silent_s=silent, doubt_s=now - sure, slow=timeouts.factor()) and self._checkpoints.there:
                a.tasks.spawn(a.lost(f"{a.row.where if a.host_dead else 'the node to which it was moved'} is silent"))
