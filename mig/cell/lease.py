"""A guest that can be started again elsewhere runs only for as long as its home allows.

Home renews that each second, and starts another copy only when the last permission has run out.  So at most one runs, even where the two
nodes do not hear each other.  A guest whose home is silent stands still until home is heard again, or its end.
"""

from __future__ import annotations

import asyncio
import logging
import time
from collections.abc import Callable

from mig.agent.lease import may_run
from mig.cell.agent_link import AgentLink
from mig.errors import MigError
from mig.kernel.cgroup import Cgroup
from mig.messages.home import AskMayRun, MayRun

log = logging.getLogger(__name__)

_LOOK = 0.25


def _asleep() -> float:
    """Seconds for which this machine has slept since its boot: home's clock has gone on, and ours has not."""
    return time.clock_gettime(time.CLOCK_BOOTTIME) - time.monotonic()


class Lease:
    """``group``: of the guest; ``ahead``: nanoseconds by which home's monotonic clock is ahead of ours; ``held``: whether the guest
    stands still for a move, or for somebody else."""

    def __init__(self, group: Cgroup, ahead: int, held: Callable[[], bool]) -> None:
        self._group, self._ahead, self._held = group, ahead, held
        self._until = self._slept = 0.0
        self.stands = False
        """Whether the guest stands still for lack of a permission."""

    @property
    def given(self) -> bool:
        """Whether it runs by permission at all."""
        return bool(self._until)

    def renew(self, until: int) -> bool:
        """It may run until then, by home's clock in nanoseconds; whether that is the first permission, from which on :meth:`watch` is
        needed."""
        self._slept = _asleep()
        first, self._until = not self._until, max(self._until, (until - self._ahead) / 1e9)
        return first

    async def begin(self, agent: AgentLink) -> None:
        """Get the first permission, while nobody reads from the agent.  Raises :class:`MigError`, and as :meth:`AgentLink.talk`."""
        self.renew((await agent.talk(AskMayRun(), MayRun)).until)
        if not may_run(self._until, time.monotonic()):
            raise MigError("its home does not let it run just now", hint="see mosps there")

    async def watch(self) -> None:
        """Until cancelled."""
        while True:
            try:
                self.look()
            except OSError as e:
                log.warning("the guest can be neither frozen nor thawed: %s", e)
            await asyncio.sleep(_LOOK)

    def look(self) -> None:
        """Have it stand still or go on, as it may now; at once after a checkpoint, which has let it go on."""
        allowed = not self._until or (may_run(self._until, time.monotonic()) and _asleep() - self._slept < _LOOK)
        if self._held():
            return  # CRIU, which may be at work in it, freezes and thaws it, too; afterwards it may be elsewhere
        if self.stands and allowed:
            log.info("home is heard again: the guest goes on")
            self._group.thaw()
            self.stands = False
        elif not allowed:
            if not self.stands:
                log.warning("home is silent, and may start the guest again elsewhere: it stands still here")
            self._group.begin_to_freeze()
            self.stands = True
