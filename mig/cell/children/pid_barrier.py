"""Gives a young child its deputy before the guest tells its PID to anyone at home.

A program there would otherwise find no such process, and break its lock or remove its files. The relay searches the guest's output for
the PIDs of living children, and holds it until the reply from here (``mig/relay/pid_barrier.c``). It does the same with whatever
follows a sync(2), until home has synced its disks.
"""

from __future__ import annotations

import array
import asyncio
import contextlib
import itertools
import os
import socket
import struct
from collections.abc import Collection

from mig.cell.agent_link import AgentLink
from mig.cell.children.reporter import ProcessReporter
from mig.cell.resources.sync_calls import SyncCalls
from mig.kernel import portable
from mig.messages.children import STALE_PID, Show, Shown
from mig.pids.ranges import PidRange
from mig.tasks import Tasks
from mig.trust import relay_control

_RANGES, _MOST_PIDS = 4, 256
_GAVE_UP, _ANY_PID, _AFTER_SYNC = 0, 1, 0xFFFFFFFF
_HEARTBEAT, _DONE = range(2)
_RANGE = struct.Struct("=II")
_HEARTBEAT_S = 0.5


class PidBarrier:
    """The keeper's side, for one stay on ``node``."""

    def __init__(self, children: ProcessReporter, node: str) -> None:
        self.warnings: list[str] = []
        """The warnings that the user has yet to get."""
        self._children, self._node, self._tasks = children, node, Tasks()
        self._relay: socket.socket | None = None
        self._ranges = -1
        self._slots = itertools.cycle(range(1, _RANGES))  # the first is for the children that have arrived with the guest
        self._has_warned = self._has_arrivals = False

    def start(self, init: int, agent: AgentLink | None, arrived: Collection[int], syncs: SyncCalls) -> None:
        """Begin before the guest runs in the cell of ``init``. Raises ``OSError``.

        ``agent`` is None if home does not know ``show``. ``arrived``: children from another cell, which may not have got a deputy there.
        """
        if self._children.pid_range is None:
            return
        self._ranges = portable.memfd_create("mig-pid-ranges")
        os.ftruncate(self._ranges, _RANGES * _RANGE.size)
        self.add_range(self._children.pid_range)
        if arrived:
            self._has_arrivals = True
            self._set_range(0, min(arrived), max(arrived))
        self._relay, theirs = socket.socketpair(type=socket.SOCK_SEQPACKET | socket.SOCK_NONBLOCK)
        with theirs, open(f"/proc/{init}/ns/pid", "rb", buffering=0) as namespace:
            relay_control.search_pids(theirs.fileno(), namespace.fileno(), self._ranges, syncs.signal.fileno() if syncs.signal else None)
        self._tasks.spawn(self._serve(self._relay, agent, syncs))

    def add_range(self, pids: PidRange) -> None:
        """Have the relay look for these PIDs too. Call this before the cell allocates from them."""
        if self._ranges >= 0:
            self._set_range(next(self._slots), pids.first, pids.last)

    def on_covered(self) -> None:
        """Note that home has created the deputies for a scan of this cell."""
        if self._has_arrivals and self._ranges >= 0:
            self._has_arrivals = False
            self._set_range(0, 0, 0)

    def _set_range(self, slot: int, first: int, last: int) -> None:
        os.pwrite(self._ranges, _RANGE.pack(first, last), slot * _RANGE.size)  # atomic: eight bytes of shared memory

    async def _serve(self, relay: socket.socket, agent: AgentLink | None, syncs: SyncCalls) -> None:
        loop = asyncio.get_running_loop()
        with contextlib.suppress(ConnectionError):  # the relay has died, and the mount with it
            while pids := set(array.array("I", await loop.sock_recv(relay, 4 * _MOST_PIDS))):
                if _GAVE_UP in pids:
                    if syncs.is_pending:
                        syncs.warnings.append(f"it ran on before its sync had flushed home's disks, because {self._node} did not respond")
                    else:
                        self._warn(f"{self._node} did not respond in time")
                    continue
                if syncs.is_pending:
                    await _send_heartbeats(relay, self._tasks.spawn(syncs.wait()))
                pids.discard(_AFTER_SYNC)
                shown = pids & self._children.covered
                if pids != shown:
                    showing = self._tasks.spawn(self._show(None if _ANY_PID in pids else pids - shown, agent))
                    shown |= pids & await _send_heartbeats(relay, showing)
                await loop.sock_sendall(relay, array.array("I", [_DONE, *shown]).tobytes())

    async def _show(self, pids: set[int] | None, agent: AgentLink | None) -> set[int]:
        """Give those of ``pids`` that are alive their deputies, and return them. None stands for all processes."""
        try:
            alive = await self._children.report(pids)
        except (OSError, RuntimeError) as e:  # no descriptor, or no thread
            self._warn(f"{self._node} could not report it: {e}")
            return set()
        if alive and agent is None:
            self._warn("home runs an older version")
        elif alive and agent is not None:
            await agent.ask_without_timeout(Show(pids=sorted(alive)), Shown)
        return alive

    def _warn(self, why: str) -> None:
        if not self._has_warned:
            self._has_warned = True
            self.warnings.append(STALE_PID.format(why))

    def close(self) -> None:
        """Release all output. Idempotent."""
        self._tasks.cancel()
        if self._relay is not None:
            with contextlib.suppress(RuntimeError):  # no loop is running
                asyncio.get_running_loop().remove_reader(self._relay)
            self._relay.close()
        if self._ranges >= 0:
            os.close(self._ranges)
        self._relay, self._ranges = None, -1


async def _send_heartbeats[T](relay: socket.socket, task: asyncio.Future[T]) -> T:
    """Keep the relay waiting until ``task`` has ended, and return its result."""
    while not (await asyncio.wait([task], timeout=_HEARTBEAT_S))[0]:
        await asyncio.get_running_loop().sock_sendall(relay, array.array("I", [_HEARTBEAT]).tobytes())
    return task.result()
