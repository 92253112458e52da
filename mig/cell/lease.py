"""A guest that can be started again elsewhere runs only for as long as its home allows.

Home renews that each second, and starts another copy only when the last permission has run out.  So at most one runs, even where the two
nodes do not hear each other.  A guest whose home is silent stands still until home is heard again, or its end.

The keeper sends its own clock each second, and home answers with that time plus a duration.  The two nodes' clocks are never compared, so
neither drift nor a suspend of either machine shortens or lengthens a lease.
"""

from __future__ import annotations

import asyncio
import logging
import time
from collections.abc import Callable

from mig.cell.agent_link import AgentLink
from mig.checkpoints.lease import may_run
from mig.errors import MigError
from mig.kernel.cgroup import Cgroup
from mig.messages.home import AskMayRun, MayRun

log = logging.getLogger(__name__)

_LOOK = 0.25


def clock() -> int:
    """Nanoseconds of the clock by which a lease expires.  It goes on while this machine is suspended."""
    return time.clock_gettime_ns(time.CLOCK_BOOTTIME)


class Lease:
    """``group``: of the guest; ``ahead``: nanoseconds by which the guest's monotonic clock is ahead of ours; ``held``: whether the guest
    stands still for a move, or for somebody else."""

    def __init__(self, group: Cgroup, ahead: int, held: Callable[[], bool]) -> None:
        self._group, self._held = group, held
        self._ahead = time.monotonic_ns() + ahead - clock()
        self._until: int | None = None
        self.stands = False
        """Whether the guest stands still for lack of a permission."""
        self.paused = False
        """Whether its unit at home is frozen, which suspends the permission."""

    @property
    def given(self) -> bool:
        """Whether it runs by permission at all."""
        return self._until is not None

    def renew(self, m: MayRun) -> None:
        """Take a permission."""
        until = m.until - self._ahead if m.expires is None else m.expires
        self._until = max(self._until or until, until)

    async def begin(self, agent: AgentLink) -> None:
        """Get the first permission, while nobody reads from the agent.  Raises :class:`MigError`, and as :meth:`AgentLink.talk`."""
        self.renew(await agent.talk(AskMayRun(sent=clock()), MayRun))
        if not self._allowed():
            raise MigError("its home does not let it run just now", hint="see mosps there")

    def _allowed(self) -> bool:
        return self._until is None or may_run(self._until, clock())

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
        allowed = self._allowed() and not self.paused
        if self._held():
            return  # CRIU, which may be at work in it, freezes and thaws it, too; afterwards it may be elsewhere
        if self.stands and allowed:
            log.info("home lets the guest go on")
            self._group.thaw()
            self.stands = False
        elif not allowed:
            if not self.stands and not self.paused:
                log.warning("home is silent, and may start the guest again elsewhere: it stands still here")
            self._group.begin_to_freeze()
            self.stands = True
