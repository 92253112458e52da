"""The source of a start by exec (:mod:`mig.migration.starter`): a first move of a process that has no memory worth moving yet.

Implements :class:`mig.migration.runner.Actions`.
"""

from __future__ import annotations

import asyncio
import contextlib
import dataclasses
import os
import socket
from collections.abc import Callable
from typing import Any

from mig.agent.move.home_source import HomeContext
from mig.cpu.features import NOTHING
from mig.errors import CannotMove, MoveFailed
from mig.kernel import priority, procfs
from mig.messages.migration import SourcesPart
from mig.messages.start import Start
from mig.migration import starter
from mig.migration.machine import Outcome, Step
from mig.migration.peer import Destination
from mig.model import MoveResult, ProcessFacts
from mig.network import wiring
from mig.tasks import all_of

PLAN = [Step.ASK, Step.RESTORE, Step.VERIFY]


class ExecSource:
    """The actions of one start on ``dest`` for the ``mosrun`` behind ``link``. ``request`` builds home's part of the prepare message.

    ``on_asked`` is called when that has been sent.
    """

    def __init__(
        self, home: HomeContext, facts: ProcessFacts, dest: Destination, mid: str, request: Callable[[], dict[str, Any]],
        link: socket.socket, on_asked: Callable[[], None],
    ) -> None:  # fmt: skip
        self._home, self._dest, self._mid, self._request, self._link = home, dest, mid, request, link
        self.facts = dataclasses.replace(facts, uses=NOTHING.text, compares=[])  # the program has not run CPUID or stat yet
        self._start: Start | None = None
        self._is_accepted, self._on_asked = False, on_asked
        self._cpu_s = -procfs.cpu_s(os.getpid())

    async def do(self, step: Step) -> None:
        """Do one step of the plan."""
        match step:
            case Step.ASK:
                await self._ask()
            case Step.RESTORE:
                await self._dest.ready()
            case Step.VERIFY:
                assert self._start is not None
                if name := starter.replaced(self.facts.pid, self._start):
                    raise MoveFailed(f"{name} was renamed or replaced at home meanwhile")
                self._dest.verify()
            case _:
                raise AssertionError(step)

    async def undo(self, step: Step) -> None:
        """Undo one step."""
        if step is Step.ASK:
            await self._dest.abort()
            self._home.listener.drop(1)
            self._home.resources.network.drop(1)
            with contextlib.suppress(ConnectionError):  # it was killed
                self._link.send(starter.ROLLBACK)

    async def _ask(self) -> None:
        home, facts = self._home, self.facts
        if facts.reasons:
            raise CannotMove(f"{facts.comm} ({facts.pid}) cannot be moved", reasons=facts.reasons)
        with starter.stopped(self._link, facts):
            self._start = starter.describe(self._link, facts)
            await all_of(home.resources.open(facts, home.node.addr), self._prepare_network())
        home.resources.externals.record_offsets()
        await home.resources.inherit_locks([facts.pid], locked=False)
        priority.group_high()
        self._start = dataclasses.replace(self._start, prefixes=home.resources.externals.peek_input())
        await self._dest.ask_for_cell(self._request() | SourcesPart(facts=facts, start=self._start).to_map())
        self._on_asked()
        if not (prepared := await self._dest.prepared()).starts:
            raise CannotMove(f"{self._dest.node.name} now runs an older version, which cannot start a job by exec", hint="try again")
        if prepared.takes_prefixes:
            home.resources.externals.skip(self._start.prefixes)
        await home.listener.wait_for(1, [e.id for e in facts.externals])

    async def _prepare_network(self) -> None:
        """Do most of the work for the network's offer while the file server gets ready."""
        network = self._home.resources.network
        await (asyncio.sleep(0) if wiring.is_able() else asyncio.to_thread(network.probe))  # its order goes out first
        with contextlib.suppress(OSError):  # the offer tries again, and reports the error
            network.prepare()

    async def write_commit(self) -> None:
        """Tell ``mosrun`` that it must not execute the program any more."""
        self._link.send(starter.COMMIT)  # atomic: a packet

    async def send_go(self) -> None:
        """Send GO and wait for the destination's RUNNING."""
        self._cpu_s += (await self._dest.go()).cpu_ms / 1000

    async def ask_destination(self) -> str:
        """Ask the destination's node for the outcome. A node that has lost power does not know that it had accepted the program."""
        answer = await self._dest.ask(self._mid)
        return "running" if self._is_accepted else answer

    def hear_of_copy(self) -> None:
        """Record that the destination has told home that the program is about to run."""
        self._is_accepted = True

    def ahead(self) -> float:
        """Return the progress of the pre-copy, which a start does not have."""
        return 0.0

    def moved(self) -> MoveResult:
        """Return the statistics of the completed start, other than its timings."""
        return {"bytes": 0, "rounds": 0, "mode": "exec", "cpu_ms": round((self._cpu_s + procfs.cpu_s(os.getpid())) * 1e3)}

    async def settled(self, outcome: Outcome) -> None:
        """Finish the start once its outcome is known."""
        await self._home.resources.settle_names(back=outcome is not Outcome.ARRIVED, done=True)
        if outcome is Outcome.ARRIVED:
            await self._dest.known(self._mid)

    async def close(self) -> None:
        """Close the connection to the destination, and return to normal priority. Idempotent."""
        self._dest.close()
        priority.group_ordinary()
