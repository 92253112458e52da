"""A process of this node becomes the stand-in of a guest whose old one is gone: home was restarted, and the guest is a checkpoint.

It is a first move (:mod:`mig.agent.move.home_source`) whose images are there already.  The process has the number that the guest's had,
and for
each pipe and terminal of the guest a descriptor that is one too; both are the business of who starts it (``mosctl recover``).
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
    """``facts``: of the guest, as it was saved; ``ends``: a descriptor of the process for each of its externals.  ``begin`` starts the
    guest's keeper, and returns when that has the images."""

    def __init__(
        self, home: HomeContext, facts: ProcessFacts, ends: dict[int, int], mid: str, begin: Callable[[], Awaitable[None]]
    ) -> None:
        super().__init__(home, facts, Destination(home.node), mid, dict)
        self._ends, self._begin = ends, begin

    async def do(self, step: Step) -> None:
        """As :meth:`HomeSource.do`, for the steps of :data:`PLAN`."""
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
                    raise CannotMove(f"process {self.pid}, which was to stand for it here, has ended")
            case _:
                await super().do(step)

    async def undo(self, step: Step) -> None:
        """As :meth:`HomeSource.undo`."""
        match step:
            case Step.ASK | Step.SHIP:
                pass  # its keeper ends with us
            case Step.FREEZE:
                self.thaw()
            case _:
                await super().undo(step)

    async def send_go(self) -> None:
        """Its keeper has said that the images are the guest."""


def with_ends(facts: ProcessFacts, pid: int, ends: dict[int, int]) -> ProcessFacts:
    """The facts, where the guest's pipes and terminals are these descriptors of process ``pid``, and it shares no file.  Raises
    :class:`CannotMove`."""
    if lacking := [e for e in facts.externals if e.id not in ends]:
        raise CannotMove("it cannot go on", reasons=[f"nothing stands for {e.key}, which it has open" for e in lacking])
    now = [_with_end(e, pid, ends[e.id]) for e in facts.externals]
    return dataclasses.replace(facts, externals=now, shared_files=[], tree=[pid])  # its other numbers are somebody else's by now


def _with_end(e: External, pid: int, fd: int) -> External:
    return dataclasses.replace(e, key=e.key if e.kind == "tty" else os.readlink(f"/proc/{pid}/fd/{fd}"), holders=[[pid, fd]])
