"""Fencing by lease: a guest that could be restarted elsewhere runs only while it holds a lease from its home.

Home renews the lease each second, and restarts the guest only after the last lease has expired. So at most one copy runs, even in a
network partition. A guest whose home is silent stays frozen until home responds again or the guest is killed.

The keeper sends its own clock each second, and home answers with that time plus a duration. The two nodes' clocks are never compared, so
neither drift nor a suspend of either machine shortens or lengthens a lease.
"""

from __future__ import annotations

import logging
import time
from collections.abc import Callable

from mig import losses
from mig.cell.agent_link import AgentLink
from mig.checkpoints.lease import may_run
from mig.deputy import short_writes
from mig.errors import MigError
from mig.kernel.cgroup import Cgroup
from mig.messages.home import AskMayRun, MayRun
from mig.tasks import POLL_S, poll

log = logging.getLogger(__name__)


def clock() -> int:
    """Return the time, in nanoseconds, on the clock by which leases expire. This clock keeps running during a suspend."""
    return time.clock_gettime_ns(time.CLOCK_BOOTTIME)


class Lease:
    """A guest's permission to run, enforced by freezing its cgroup ``group``.

    ``ahead`` is the offset of the guest's monotonic clock from ours, in nanoseconds. ``held`` returns whether the guest is frozen for
    another reason, such as a move.
    """

    def __init__(self, group: Cgroup, ahead: int, held: Callable[[], bool]) -> None:
        self._group, self._held = group, held
        self._ahead = time.monotonic_ns() + ahead - clock()
        self._until: int | None = None
        self._thaw_by: float | None = None  # when a renewed lease stops waiting for the guest's copies
        self.is_frozen = False
        """Whether the guest is frozen because it has no valid lease."""
        self.paused = False
        """Whether the deputy's cgroup at home is frozen, which suspends the lease."""

    @property
    def given(self) -> bool:
        """Whether the guest has ever been granted a lease, and therefore needs one to run."""
        return self._until is not None

    def renew(self, m: MayRun) -> None:
        """Extend the lease to the expiry time in home's message."""
        until = m.until - self._ahead if m.expires is None else m.expires
        self._until = max(self._until or until, until)

    async def begin(self, agent: AgentLink) -> None:
        """Obtain the first lease. No other task may be reading from the agent. Raises :class:`MigError`, or like :meth:`AgentLink.talk`."""
        self.renew(await agent.talk(AskMayRun(sent=clock()), MayRun))
        if not self._allowed():
            raise MigError("its home has not renewed its lease", hint="see mosps there")

    def _allowed(self) -> bool:
        return self._until is None or may_run(self._until, clock())

    async def watch(self) -> None:
        """Enforce the lease periodically until cancelled."""
        while True:
            try:
                self.enforce()
            except OSError as e:
                log.warning("the guest can be neither frozen nor thawed: %s", e)
            await poll(lambda: self.given or self.paused or self.is_frozen, POLL_S)

    def enforce(self) -> None:
        """Freeze or thaw the guest according to its lease. Also called right after a checkpoint, which thaws the guest."""
        allowed = self._allowed() and not self.paused
        if self._held():
            return  # CRIU may be freezing and thawing the guest itself
        if self.is_frozen and allowed:
            self._resume()
        elif not allowed:
            self._thaw_by = None
            if not self.is_frozen and not self.paused:
                log.warning("home is silent and may restart the guest elsewhere: freezing it here")
            self._group.begin_to_freeze()
            self.is_frozen = True

    def _resume(self) -> None:
        """Thaw the guest, unless a ``sendfile`` or a similar call that the freeze cuts short is still waiting for home's file."""
        if short_writes.has_unfinished_copy(self._group):
            self._thaw_by = self._thaw_by or time.monotonic() + short_writes.COPY_S
            if time.monotonic() < self._thaw_by:
                return
            losses.report("a copy was still waiting for its file when the job was resumed, and may have returned a short count")
        log.info("the lease is renewed: resuming the guest")
        short_writes.thaw(self._group)
        self.is_frozen, self._thaw_by = False, None
