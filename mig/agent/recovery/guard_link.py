"""Home's part for a job that has a guard: it gets each checkpoint, and the job runs here only while it is permitted to."""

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
from mig.checkpoints.disk import Kept
from mig.errors import MigError
from mig.guard import quorum, state
from mig.guard.client import SILENT, Line, ask, clock
from mig.guard.state import Guarded
from mig.messages import nodes
from mig.messages.guard import Given
from mig.model import NodeInfo
from mig.os_errors import explain_exception
from mig.tasks import Tasks
from mig.trust import links

log = logging.getLogger(__name__)

ASKED_S = 2.0
"""Between two questions for permission."""
_ENOUGH_S = 6.0
"""While the guard's permission is good for so long, nobody else is asked."""
_LEAST_S = 2.0
"""For so long a permission must be good to begin with something."""
_AGAIN_S = 10.0
"""After a checkpoint that the guard could not be given."""
_FIRST = 2
"""The first checkpoint is taken when the program begins.  It uses nothing yet, so nobody could know what its guard needs."""
_LONGEST = 10
"""Checkpoints for which home keeps what it needs to go back to the one that the guard has, while that does not answer."""
Event = Callable[..., Awaitable[None]]


class GuardLink:
    """Of one guest.  ``has``: called when the guard has a checkpoint; ``taken``: once when it has taken over."""

    def __init__(self, kept: Callable[[], Kept], event: Event, has: Callable[[], None], taken: Callable[[NodeInfo], None]) -> None:
        self._kept, self._event, self._has, self._taken = kept, event, has, taken
        self.by: Guarded | None = None
        self.needed = False
        """Whether the guard has something from which it could take over, so that the job needs permission."""
        self._until: dict[int, float] = {}
        self._number = 0
        self._theirs = set[int]()
        """The checkpoint that the guard has; more than one where it has not answered."""
        self._new = asyncio.Event()
        self._why_not = ""
        self._free = False
        """Whether the guard has left in order."""
        self._over = False
        """Whether the guard has taken over."""
        self._tasks = Tasks()

    def begin(self, by: Guarded, *, needed: bool = False) -> None:
        """The job has this guard.  ``needed``: it had it before."""
        if self.by is None:
            self.by, self.needed = by, needed
            if needed:
                self._has()
            self._tasks.spawn(self._ask_on())
            self._tasks.spawn(self._send_on())

    # -- permission ----------------------------------------------------------------------------------------------------------------

    @property
    def left_s(self) -> float:
        """Seconds for which the job may run here."""
        if self.by is None or not self.needed:
            return math.inf
        return quorum.allowed(self._until, self.by.home, self.by.guard, self.by.witnesses, left=False, free=self._free) - clock()

    @property
    def standing(self) -> str:
        """Why the job may not run here, and what to do; "": it may."""
        if self.by is None or self.left_s > 0:
            return ""
        return quorum.standing(self.by.job, self.by.home, self.by.guard, {int(n[0]): str(n[1]) for n in self.by.nodes})

    async def permitted(self) -> None:
        """Wait until it may run here."""
        while self.left_s <= _LEAST_S:
            await asyncio.sleep(0.1)

    async def _ask_on(self) -> None:
        assert self.by is not None
        guard = self.by.node(self.by.guard)
        while not self._over:
            with contextlib.suppress(*SILENT):
                await self._ask_guard(guard)
            if not self._over:
                await self._ask_others()
                await asyncio.sleep(ASKED_S)

    async def _ask_guard(self, guard: NodeInfo) -> None:
        """On one connection, again and again: returns when the guard leaves.  Raises :data:`SILENT`."""
        assert self.by is not None
        async with await Line.to(guard) as line:
            self._free = False  # what is asked may arrive, answer or not
            while not self._over:
                asked = clock()
                answer: nodes.Permit | None = await line.ask(nodes.AskPermit(job=self.by.job), nodes.Permit)
                while answer is not None:
                    self._permitted(guard, asked, answer)
                    if self._free or self._over:
                        return
                    answer = await line.hear(ASKED_S, nodes.Permit)
                if self._until.get(guard.id, 0.0) - clock() < _ENOUGH_S:
                    await self._ask_others()

    async def _ask_others(self) -> None:
        """The other witnesses, whose majority is as good as the guard."""
        assert self.by is not None

        async def one(node: NodeInfo) -> None:
            assert self.by is not None
            asked = clock()
            with contextlib.suppress(*SILENT):
                self._permitted(node, asked, await ask(node, nodes.AskPermit(job=self.by.job), nodes.Permit))

        if len(self.by.nodes) > 2 and not self._free:
            await asyncio.gather(*(one(n) for n in self.by.others(self.by.home) if n.id != self.by.guard))

    def _permitted(self, node: NodeInfo, asked: float, answer: nodes.Permit) -> None:
        """What one has said."""
        assert self.by is not None
        if answer.ok:
            self._until[node.id] = max(self._until.get(node.id, 0.0), asked + quorum.PERMIT_S)
            self._free = self._free or (answer.free and node.id == self.by.guard)
        elif answer.taken and node.id == self.by.guard and not self._over:
            self._over = True
            self._until.clear()
            self._taken(node)

    async def leave(self, number: int) -> None:
        """This machine is shut down, and the job stands still: the guard may take over at once.  ``number``: as home has noted it."""
        if self.by is not None and self.needed:
            with contextlib.suppress(*SILENT):
                await ask(self.by.node(self.by.guard), nodes.Leaves(job=self.by.job, number=number), nodes.Heard)

    # -- checkpoints ---------------------------------------------------------------------------------------------------------------

    def saved(self, number: int) -> None:
        """There is a new one."""
        if self.by is not None and number >= _FIRST:
            self._number = number
            self._hold(number)
            self._new.set()

    def _hold(self, *numbers: int) -> None:
        """Home keeps these checkpoints, and the one that the guard has: its files must be able to go back there."""
        self._kept().held = {n for n in (*self._theirs, *numbers) if n > self._number - _LONGEST}

    async def _send_on(self) -> None:
        while not self._over:
            await self._new.wait()
            self._new.clear()
            number = self._number
            self._theirs.add(number)
            self._hold()
            try:
                await self._send(self._kept(), number)
                self._why_not, self._theirs = "", {number}
                self._has()
            except Exception as e:  # whatever it is, the next one may arrive
                if self._over:
                    return
                log.exception("the guard could not be given checkpoint %d", number)
                await self._failed(explain_exception(e))
                await asyncio.sleep(_AGAIN_S)
                self._new.set()
            finally:
                self._hold(*[self._number] * self._new.is_set())

    async def _send(self, kept: Kept, number: int) -> None:
        assert self.by is not None
        guard, began = self.by.node(self.by.guard), time.monotonic()
        self.needed = True
        self._until.setdefault(guard.id, clock() + quorum.PERMIT_S)  # it has nothing yet
        conn = await links.connect(guard.id, links.addresses().of(guard.id) or guard.addr, guard.port)
        try:
            await wire.asend(conn, **nodes.Guard(about=_plain(kept)).to_map())
            sent = await _given(conn, kept, number)
        finally:
            with contextlib.suppress(OSError):
                conn.shutdown(socket.SHUT_RDWR)
            conn.close()
        took = round((time.monotonic() - began) * 1e3, 1)
        await self._event("guard", "saved", to=guard.name, bytes=sent, total_ms=took)

    async def _failed(self, e: MigError) -> None:
        assert self.by is not None
        name = self.by.node(self.by.guard).name
        if (why := "; ".join([e.message, *e.reasons])) != self._why_not:
            self._why_not = why
            await self._event(
                "guard", "failed", to=name, error=e.message, reasons=e.reasons, reason=f"{name} could not be given a checkpoint"
            )

    def alone(self) -> None:
        """Somebody knows that the guard does not run the job, which has none any more."""
        self.by = None
        self._kept().held = set()
        self._tasks.cancel()

    def over(self) -> None:
        """The job has ended: omdiscd tells the guard."""
        if self.by is not None:
            state.note_over(self.by)
            self.by = None
        self._tasks.cancel()


def _plain(kept: Kept) -> dict[str, Any]:
    about = kept.about()
    return vars(about) | {"root": ""}


async def _given(conn: socket.socket, kept: Kept, number: int) -> int:
    """Have a helper send it; returns bytes.  Raises :class:`MigError`, ``EOFError``."""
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
