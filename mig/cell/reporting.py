"""A keeper's periodic reports on its guest: statistics, warnings, and why it does not run."""

from __future__ import annotations

import asyncio
import socket
import time

from mig import losses, timeouts
from mig.agent.cgroups import FROZEN
from mig.cell import lease, older_home, wall_clock
from mig.cell.destination import DestinationKeeper
from mig.checkpoints import CUT_OFF
from mig.checkpoints.lease import SILENT_S
from mig.kernel import clocks
from mig.messages import home
from mig.messages.message import Message
from mig.messages.migration import KeepersRequest
from mig.migration.runner import Runner
from mig.model import NodeInfo
from mig.tasks import POLL_S, beat

_FIRST_REPORT_S = 0.05
"""Seconds before the first statistics of a program that has just started. A shorter one's exit does not wait for them."""


class ReportingKeeper(DestinationKeeper):
    """The part of a keeper that reports to home."""

    def __init__(self, conn: socket.socket, request: KeepersRequest, node: NodeInfo) -> None:
        super().__init__(conn, request, node)
        self._moving: Runner | None = None
        self._pong: tuple[float, home.Pong] | None = None  # the last one, and when it came; a home of version 0.1 sends none
        self.holding = self._has_reported_skew = False

    async def tell_agent(self, m: Message) -> None:
        """Send one message to the home agent, and act on those that an older one ignores."""
        notice = None
        if self.older_home is not None and (notice := older_home.as_notice(m)) is not None:
            self.older_home.keep(notice)
        await super().tell_agent(m)
        if notice is not None:
            about = {"t": time.time(), "kind": notice.kind, "pid": self.row.pid, "comm": self.row.comm, "home": self.home.name}
            await self.watchers.event(**about, outcome="warning", reason=notice.text)

    async def _report(self) -> None:
        if self.request.start is not None:
            await asyncio.sleep(_FIRST_REPORT_S)
        while True:
            self.row.rss = max(self.guest.rss(), 0 if self.memory.done else self.facts.rss)  # arriving pages are not resident yet
            self.used()
            self.row.stands = self._stall_reason()
            await self._ping()
            if self.tracers.offset_queries is not None and self.tracers.offset_queries.needs_poll():
                await asyncio.to_thread(self.tracers.offset_queries.poll)
            if not self.holding:  # else the next keeper reports
                await self._send_stats()
            await beat(1)

    async def send_warnings(self) -> None:
        """Tell home of the system calls that may have had another effect than without a move."""
        if self.tracers.probes is not None:
            await self.tracers.probes.flush()
        if self.tracers.directory_locks is not None:
            await self.tracers.directory_locks.flush()
        if self.tracers.parent_death is not None:
            await self.tracers.parent_death.flush(self.guest, self.tell_agent)
        await self.tracers.syncs.forward()
        warnings = self.tracers.take_warnings() + losses.take_warnings(self.node.name)
        notices = [home.Notice(kind="error", text=warning, prints=True) for warning in warnings]
        notices += self.tracers.cpu_clocks.take() + self.tracers.cpus.take()
        notices += [home.Notice(kind="network", text=warning, prints=True) for warning in self.network.take_warnings()]
        if not self.held:  # CRIU changes the registers
            self.tracers.opens.check()
        self.doubts += losses.take(self.node.name) + self.proxies.take_losses(self.node.name) + self.tracers.denied_ipc.take()
        for what in self.ipc.take_used():
            self.doubts.append(f"on {self.node.name} it has used an empty placeholder for {what} of its home; run it at home (mosrun -h)")
        while self.doubts:
            notices.append(home.Notice(kind="error", text=self.doubts.pop(0), unreliable=True))
        barriers = self.proxies.order, self.pid_barrier, self.tracers.syncs
        for source in (self.positions, self.proxies, *barriers, self.guest, self.network.bindings, self.tracers.directory_locks):
            while source is not None and source.warnings:
                notices.append(home.Notice(kind="error", text=source.warnings.pop(0), prints=True))
        for notice in notices:
            await self.tell_agent(notice)

    async def _send_stats(self) -> None:
        await self.send_warnings()
        self.row.cpu_s, self.row.confined_to = self.guest.cpu_s(), self.tracers.cpus.limit
        await self.tell_agent(home.Stats.from_map(vars(self.row)))

    async def _report_ipc(self) -> None:
        reported: list[str] = []
        while True:
            await beat(2 * POLL_S)
            if (objects := self.ipc.created()) != reported:
                await self.tell_agent(home.IpcObjects(objects=objects))
                reported = objects

    async def _report_skew(self, ahead: int) -> None:
        if ahead and not (self._has_reported_skew or self.holding or self.home.id == self.node.id):
            self._has_reported_skew = True
            await self.tell_agent(wall_clock.describe_skew(ahead, self.node.name, self.home.name))

    async def _ping(self) -> None:
        await self.tell_agent(home.Ping(sent=lease.clock(), guest=clocks.now(self._clocks)))

    def _stall_reason(self) -> str:
        if self._lease.is_frozen and self._lease.paused:
            return FROZEN
        if self._lease.is_frozen:
            return f"its home {self.home.name} is silent, or may not let it run: see mosps there"
        if self.memory.lacks_memory:
            return f"its pages wait for memory on {self.node.name}: free some there, or raise its memory limit"
        if self._pong is None or self.holding:
            return ""
        received, pong = self._pong
        if time.monotonic() - received > SILENT_S * timeouts.factor():
            return f"its home {self.home.name} is silent: it waits as soon as it needs a file, a pipe, its terminal or the network"
        if pong.cut_off and self.proxies.awaited(pong.cut_off, self.guest.pids()):
            return f"it waits for input: {CUT_OFF}"
        return self.network.stall_reason

    async def _enforce_limits(self) -> None:
        reported: list[str] = []
        while self.host_cgroups is not None and not self.holding:
            if self._moving is None and (failures := self.host_cgroups.enforce()) != reported:
                reported = failures
                if failures:
                    why = f"limits of its cgroup at home do not hold on {self.node.name}: {'; '.join(failures)}"
                    about = {"pid": self.facts.pid, "comm": self.row.comm, "home": self.home.name}
                    await self.watchers.event(t=time.time(), kind="limits", outcome="failed", reason=why, **about)
            await beat(1)
