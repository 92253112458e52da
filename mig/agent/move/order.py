"""One order to move the guest, and the replies to its caller: progress for each step, and exactly one answer."""

from __future__ import annotations

import asyncio
import logging

from mig import logs, timeouts
from mig.control_socket import Reply
from mig.errors import MigError, OutcomeUnknown
from mig.kernel.cgroup import Cgroup
from mig.messages.orders import Move, Moved, Progress
from mig.model import MoveResult
from mig.tasks import Tasks

log = logging.getLogger(__name__)

_RESTORED = ("fill", "verify", "go")
"""The steps after the restore."""
_BRIEF = ("dump", "drain", "locks", "ship", "restore", *_RESTORED)
"""The steps in which the process is frozen. Reporting each would take CPU time from the move and lengthen the pause."""
_LONG = 0.2
"""Seconds after which such a step is reported all the same."""


class MoveOrder:
    """An order to move process ``pid`` from the node ``here``. ``mid`` is the id of the present attempt, ``step`` its present step."""

    def __init__(self, wanted: Move, reply: Reply, pid: int, comm: str, here: str, tasks: Tasks) -> None:
        self.wanted, self._reply, self._tasks = wanted, reply, tasks
        self.pid, self.comm, self.here = pid, comm, here
        self.to = self.wanted.to
        self.boots = {self.to.boot}
        """The destination's boot ids, up to the one in which the copy's keeper runs. Any other id means that the copy is gone."""
        timeouts.adopt_peer_factor(self.to.patience)
        self.memory = self.wanted.memory_mode, self.wanted.limit_bps
        self.held = Cgroup(self.wanted.cgroup) if self.wanted.frozen and self.wanted.cgroup else None
        """The cgroup in which the process is frozen before its first instruction, if ``mosrun`` has started it so."""
        self.mid, self.step = "", "ask"
        self.is_accepted = False
        """Whether the destination has reported that it resumes the copy."""
        self.answered = self.is_finished = False
        self._later: asyncio.TimerHandle | None = None

    @property
    def copy_may_run(self) -> bool:
        """Whether the copy is restored, so that it may be running before its keeper has reported that."""
        return not self.is_finished and (self.is_accepted or self.step in _RESTORED)

    def begin(self, mid: str) -> str:
        """Record and return the id of an attempt at the move."""
        self.mid, self.step = mid, "ask"
        return mid

    def set_source(self, here: str) -> None:
        self.here = here

    def add_boot(self, boot: str) -> None:
        """Record a boot id of the destination in which the copy's keeper may run."""
        self.boots.add(boot)

    def progress(self, step: str) -> None:
        """Record that the move has reached this step, and tell the caller."""
        self.step = step
        if self._later is not None:
            self._later.cancel()
        if step in _BRIEF:
            self._later = asyncio.get_running_loop().call_later(_LONG, self._report, step)
        else:
            self._report(step)

    def _report(self, step: str) -> None:
        if self.answered:
            return
        logs.about(self.mid)
        log.info("process %d (%s) %s -> %s, step %s", self.pid, self.comm, self.here, self.to.name, step)
        text = f"{self.comm} ({self.pid}) {self.here} -> {self.to.name}: {step}"
        self._tasks.spawn(self._reply(Progress(step=step, text=text)))

    async def answer(self, error: MigError | None, result: MoveResult) -> None:
        """Send the final answer, unless the caller has one already. An outcome that follows "unknown" is only an event."""
        if self.answered:
            return
        self.answered = True
        await self._reply(Moved(ok=True, result=result) if error is None else Moved(ok=False, error=error.to_wire()))

    async def answer_unknown(self) -> None:
        """Tell the caller that the move is committed and that its destination does not report the outcome."""
        dest = self.to.name
        error = OutcomeUnknown(
            f"{self.comm} ({self.pid}): the move to {dest} was committed and {dest} has not answered; the process stays "
            f"frozen on {self.here} until that node reports the state of its copy",
            hint=f"bring {dest} or its network back: it then resolves itself; mosps shows its state",
        )
        await self.answer(error, {})
