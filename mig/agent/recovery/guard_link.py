"""Home's link to a job's guard: it replicates each checkpoint there, and renews the permit without which the job must not run."""

from __future__ import annotations

import asyncio
import contextlib
import logging
import math
import socket
import time
from collections.abc import Awaitable, Callable
from typing import Any

from mig import spawn, wire
from mig.checkpoints.disk import CheckpointDir
from mig.errors import MigError
from mig.guard import quorum, state
from mig.guard.client import SILENT, Connection, ask, clock
from mig.guard.state import Guarded
from mig.messages import nodes
from mig.messages.guard import Given
from mig.model import NodeInfo
from mig.os_errors import explain_exception
from mig.tasks import Tasks
from mig.trust import links

log = logging.getLogger(__name__)

RENEW_S = 2.0
"""Seconds between two requests for a permit."""
_ENOUGH_S = 6.0
"""The other witnesses are asked only once the guard's permit has fewer seconds left than this."""
_LEAST_S = 2.0
"""Seconds that a permit must have left for a restart or checkpoint to begin."""
_RETRY_S = 10.0
"""Pause after a failed replication, in seconds."""
_FIRST = 2
"""The first checkpoint that is replicated. Number 1 is taken as the program starts, before it has opened the files that a guard needs."""
_LONGEST = 10
"""For how many checkpoints home keeps the logs that lead back to the guard's replica, while the guard does not answer."""
Event = Callable[..., Awaitable[None]]


class GuardLink:
    """The link for one job. Calls ``on_replica`` whenever the guard has a checkpoint, and ``on_takeover`` once if it has taken over."""

    def __init__(
        self, kept: Callable[[], CheckpointDir], event: Event, on_replica: Callable[[], None], on_takeover: Callable[[], None]
    ) -> None:
        self._kept, self._event, self._on_replica, self._on_takeover = kept, event, on_replica, on_takeover
        self.by: Guarded | None = None
        self._needs_permit = False
        """Whether the guard may have a replica from which it could take over, so that the job needs a permit."""
        self._until: dict[int, float] = {}
        self._number = 0
        self._at_guard = set[int]()
        """The checkpoint that the guard has; several candidates if it has not answered."""
        self._new = asyncio.Event()
        self._why_not = ""
        self._has_left = False
        """Whether the guard has left the pool in an orderly way, promising not to take over."""
        self.taken_by: NodeInfo | None = None
        """The guard, once it has taken over."""
        self._permit_changed = asyncio.Event()
        self._tasks = Tasks()

    def start(self, by: Guarded, *, has_replica: bool = False) -> None:
        """Begin to replicate to this guard and to ask for permits. ``has_replica``: the job is being recovered, and had the guard
        before.
        """
        if self.by is None:
            self.by, self._needs_permit = by, has_replica
            if has_replica:
                self._on_replica()
            self._tasks.supervise(self._renew_permit)
            self._tasks.spawn(self._replicate_continuously())

    # -- permits -------------------------------------------------------------------------------------------------------------------

    @property
    def left_s(self) -> float:
        """Seconds for which the job may still run here."""
        if self.by is None or not self._needs_permit:
            return math.inf
        return quorum.allowed(self._until, self.by.home, self.by.guard, self.by.witnesses, left=False, free=self._has_left) - clock()

    @property
    def stall_reason(self) -> str:
        """What to tell the user of a job that waits for a permit."""
        if self.by is None:
            return ""
        return quorum.stalled_message(self.by.job, self.by.home, self.by.guard, {int(n[0]): str(n[1]) for n in self.by.nodes})

    async def wait_for_permit(self) -> None:
        """Wait until the job may run here."""
        while self.left_s <= _LEAST_S:
            self._permit_changed.clear()
            await self._permit_changed.wait()

    async def _renew_permit(self) -> None:
        assert self.by is not None
        guard = self.by.node(self.by.guard)
        while not self.taken_by:
            with contextlib.suppress(*SILENT):
                await self._ask_guard(guard)
            if not self.taken_by:
                await self._ask_others()
                await asyncio.sleep(RENEW_S)

    async def _ask_guard(self, guard: NodeInfo) -> None:
        """Renew the permit over one connection, until the guard leaves or takes over. Raises :data:`SILENT`."""
        assert self.by is not None
        async with await Connection.connect(guard) as line:
            self._has_left = False  # the request may arrive even if no answer does
            while not self.taken_by:
                asked = clock()
                answer: nodes.Permit | None = await line.ask(nodes.AskPermit(job=self.by.job), nodes.Permit)
                while answer is not None:
                    self._on_permit(guard, asked, answer)
                    if self._has_left or self.taken_by:
                        return
                    answer = await line.receive(RENEW_S, nodes.Permit)
                if self._until.get(guard.id, 0.0) - clock() < _ENOUGH_S:
                    await self._ask_others()

    async def _ask_others(self) -> None:
        """Ask the other witnesses for a permit: a quorum of them replaces the guard's."""
        assert self.by is not None

        async def one(node: NodeInfo) -> None:
            assert self.by is not None
            asked = clock()
            with contextlib.suppress(*SILENT):
                self._on_permit(node, asked, await ask(node, nodes.AskPermit(job=self.by.job), nodes.Permit))

        if len(self.by.nodes) > 2 and not self._has_left:
            await asyncio.gather(*(one(n) for n in self.by.others(self.by.home) if n.id != self.by.guard))

    def _on_permit(self, node: NodeInfo, asked: float, answer: nodes.Permit) -> None:
        """Record the answer of ``node`` to a request that was sent at the time ``asked``."""
        assert self.by is not None
        self._permit_changed.set()
        if answer.ok:
            self._until[node.id] = max(self._until.get(node.id, 0.0), asked + quorum.PERMIT_S)
            self._has_left = self._has_left or (answer.free and node.id == self.by.guard)
        elif answer.taken and node.id == self.by.guard and not self.taken_by:
            self.taken_by = node
            self._until.clear()
            self._on_takeover()

    async def announce_shutdown(self, number: int) -> None:
        """Tell the guard that home shuts down, so that it can take over at once. ``number`` identifies the shutdown in home's records."""
        if self.by is not None and self._needs_permit:
            with contextlib.suppress(*SILENT):
                await ask(self.by.node(self.by.guard), nodes.Leaves(job=self.by.job, number=number), nodes.Heard)

    # -- checkpoints ---------------------------------------------------------------------------------------------------------------

    def replicate(self, number: int) -> None:
        """Queue a new checkpoint for replication."""
        if self.by is not None and number >= _FIRST:
            self._number = number
            self._hold(number)
            self._new.set()

    def _hold(self, *numbers: int) -> None:
        """Protect these checkpoints and the guard's from pruning: after a failover home's files must be rolled back to the guard's."""
        self._kept().held = {n for n in (*self._at_guard, *numbers) if n > self._number - _LONGEST}

    async def _replicate_continuously(self) -> None:
        while not self.taken_by:
            await self._new.wait()
            self._new.clear()
            number = self._number
            self._at_guard.add(number)
            self._hold()
            try:
                await self._send(self._kept(), number)
                self._why_not, self._at_guard = "", {number}
                self._on_replica()
            except Exception as e:  # whatever the error, the next attempt may succeed
                if self.taken_by:
                    return
                log.exception("checkpoint %d could not be replicated to the guard", number)
                await self._report_failure(explain_exception(e))
                await asyncio.sleep(_RETRY_S)
                self._new.set()
            finally:
                self._hold(*[self._number] * self._new.is_set())

    async def _send(self, kept: CheckpointDir, number: int) -> None:
        assert self.by is not None
        guard, began = self.by.node(self.by.guard), time.monotonic()
        self._needs_permit = True
        self._until.setdefault(guard.id, clock() + quorum.PERMIT_S)  # without a replica the guard cannot take over
        self._permit_changed.set()
        conn = await links.connect(guard.id, links.addresses().of(guard.id) or guard.addr, guard.port)
        try:
            await wire.asend(conn, **nodes.Guard(about=_describe(kept)).to_map())
            sent = await _run_sender(conn, kept, number)
        finally:
            with contextlib.suppress(OSError):
                conn.shutdown(socket.SHUT_RDWR)
            conn.close()
        took = round((time.monotonic() - began) * 1e3, 1)
        await self._event("guard", "saved", to=guard.name, bytes=sent, total_ms=took)

    async def _report_failure(self, e: MigError) -> None:
        assert self.by is not None
        name = self.by.node(self.by.guard).name
        if (why := "; ".join([e.message, *e.reasons])) != self._why_not:
            self._why_not = why
            await self._event(
                "guard", "failed", to=name, error=e.message, reasons=e.reasons, reason=f"{name} has not received a checkpoint"
            )

    def drop(self) -> None:
        """Continue without the guard, which is known not to run the job."""
        self.by = None
        self._permit_changed.set()
        self._kept().held = set()
        self._tasks.cancel()

    def on_job_end(self) -> None:
        """Stop, and leave a note from which omdiscd tells the guard that the job has ended."""
        if self.by is not None:
            state.note_over(self.by)
            self.by = None
            self._permit_changed.set()
        self._tasks.cancel()


def _describe(kept: CheckpointDir) -> dict[str, Any]:
    about = kept.about()
    return vars(about) | {"root": ""}


async def _run_sender(conn: socket.socket, kept: CheckpointDir, number: int) -> int:
    """Send a checkpoint over ``conn`` in a helper process, and return the bytes sent. Raises :class:`MigError` or ``EOFError``."""
    ours, theirs = socket.socketpair()
    ours.setblocking(False)
    with ours:
        with theirs:
            args = ["--kept", str(kept.directory), "--number", str(number), "--conn", str(conn.fileno()), "--answer", str(theirs.fileno())]
            child = spawn.start("mig.guard.send_checkpoint", *args, fds=(conn.fileno(), theirs.fileno()))
        try:
            said = Given.from_map(await wire.arecv(ours))
        finally:
            child.kill()
            child.wait()
    if said.error is not None:
        raise MigError.from_wire(said.error)
    return said.bytes
