"""One order to move the guest: what is wanted, and what its caller hears of it: every step, and one answer."""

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
"""Steps after the restore."""
_BRIEF = ("dump", "drain", "locks", "ship", "restore", *_RESTORED)
"""Steps in which the process stands still: who hears of them takes CPU time from those who do them."""
_LONG = 0.2
"""Seconds after which such a step is told of."""


class MoveOrder:
    """About process ``pid``, which is ``here``.  ``mid`` names the move once there is one; ``step``: where it stands."""

    def __init__(self, wanted: Move, reply: Reply, pid: int, comm: str, here: str, tasks: Tasks) -> None:
        self.wanted, self._reply, self._tasks = wanted, reply, tasks
        self.pid, self.comm, self.here = pid, comm, here
        self.to = self.wanted.to
        self.boots = {self.to.boot}
        """Of that node, up to the one in which the copy's keeper runs: any other means that the copy is gone."""
        timeouts.adopt_peer_factor(self.to.patience)
        self.memory = self.wanted.memory_mode, self.wanted.limit_bps
        self.held = Cgroup(self.wanted.cgroup) if self.wanted.frozen and self.wanted.cgroup else None
        """Where it stands frozen before its first instruction."""
        self.mid, self.step = "", "ask"
        self.answered = False
        self._later: asyncio.TimerHandle | None = None

    @property
    def copy_may_run(self) -> bool:
        """The copy is restored: it runs as soon as it is told to, and we hear of that later."""
        return self.step in _RESTORED

    def progress(self, step: str) -> None:
        """The move has come to this step."""
        self.step = step
        if self._later is not None:
            self._later.cancel()
        if step in _BRIEF:
            self._later = asyncio.get_running_loop().call_later(_LONG, self._tell, step)
        else:
            self._tell(step)

    def _tell(self, step: str) -> None:
        if self.answered:
            return
        logs.about(self.mid)
        log.info("process %d (%s) %s -> %s, step %s", self.pid, self.comm, self.here, self.to.name, step)
        text = f"{self.comm} ({self.pid}) {self.here} -> {self.to.name}: {step}"
        self._tasks.spawn(self._reply(Progress(step=step, text=text)))

    async def answer(self, error: MigError | None, result: MoveResult) -> None:
        """The answer; nothing if the caller has one already: what comes after "unknown" is an event."""
        if self.answered:
            return
        self.answered = True
        await self._reply(Moved(ok=True, result=result) if error is None else Moved(ok=False, error=error.to_wire()))

    async def answer_unknown(self) -> None:
        """The move was committed, and its destination does not say what became of it."""
        dest = self.to.name
        error = OutcomeUnknown(
            f"{self.comm} ({self.pid}): the move to {dest} was committed and {dest} has not answered; the process stands "
            f"frozen on {self.here} until that node says what became of its copy",
            hint=f"bring {dest} or its network back: it then resolves itself; mosps shows its state",
        )
        await self.answer(error, {})
