"""Conversion of a new process into the deputy of a job whose old deputy is gone, usually because home has rebooted.

This is a first move (:mod:`mig.agent.move.home_source`) whose images exist already. Whoever starts the process (``mosctl recover``)
gives it the guest's old PID, and a descriptor for each of the guest's pipes and terminals.
"""

from __future__ import annotations

import dataclasses
import os
from collections.abc import Awaitable, Callable

from mig.agent.move.home_source import HomeContext, HomeSource
from mig.deputy.helper import Helper
from mig.errors import CannotMove
from mig.kernel import pidfd, procfs
from mig.migration.journal import BEGIN, FROZEN
from mig.migration.machine import Step
from mig.migration.peer import Destination
from mig.model import External, ProcessFacts

PLAN = (Step.ASK, Step.CAPTURE, Step.FREEZE, Step.SHIP, Step.VERIFY)


class RestartSource(HomeSource):
    """The actions of such a conversion.

    ``facts`` describe the guest at its checkpoint, and ``ends`` maps each of its externals to a descriptor of the new process. ``begin``
    starts the guest's keeper, and returns when that has the images.
    """

    def __init__(
        self, home: HomeContext, facts: ProcessFacts, ends: dict[int, int], mid: str, begin: Callable[[], Awaitable[None]]
    ) -> None:
        super().__init__(home, facts, Destination(home.node), mid, dict)
        self._ends, self._begin = ends, begin

    async def do(self, step: Step) -> None:
        """Do one step of :data:`PLAN`."""
        match step:
            case Step.ASK:
                self.converter = Helper()
                me = pidfd.identity(self.pid)
                to = dataclasses.asdict(self.dest.node)
                self.journal.write(BEGIN, pid=me.pid, start=me.start, cgroup=str(self.group.path), to=to)
                await self.home.resources.open(with_ends(self.facts, self.pid, self._ends), self.home.node.addr)
            case Step.FREEZE:
                await self.freeze()
                self.journal.write(FROZEN, calls=[dataclasses.astuple(c) for c in self.calls])
            case Step.SHIP:
                await self._begin()
            case Step.VERIFY:
                if procfs.state(self.pid) in (None, "Z"):
                    raise CannotMove(f"process {self.pid}, which was to become its deputy, has exited")
            case _:
                await super().do(step)

    async def undo(self, step: Step) -> None:
        """Undo one step of :data:`PLAN`."""
        match step:
            case Step.ASK | Step.SHIP:
                pass  # the keeper exits with the agent
            case Step.FREEZE:
                self.thaw()
            case _:
                await super().undo(step)

    async def send_go(self) -> None:
        """Do nothing: the keeper has already reported that it holds the guest."""


def with_ends(facts: ProcessFacts, pid: int, ends: dict[int, int]) -> ProcessFacts:
    """Return the facts with the guest's externals replaced by the descriptors ``ends`` of process ``pid``, and without shared files.

    Raises :class:`CannotMove` if an external has no descriptor.
    """
    if lacking := [e for e in facts.externals if e.id not in ends]:
        raise CannotMove("it cannot resume", reasons=[f"nothing replaces {e.key}, which it has open" for e in lacking])
    now = [_with_end(e, pid, ends[e.id]) for e in facts.externals]
    return dataclasses.replace(facts, externals=now, shared_files=[], tree=[pid])  # the tree's other PIDs may have been reused


def _with_end(e: External, pid: int, fd: int) -> External:
    return dataclasses.replace(e, key=e.key if e.kind == "tty" else os.readlink(f"/proc/{pid}/fd/{fd}"), holders=[[pid, fd]])
