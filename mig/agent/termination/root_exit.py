"""The exit of a guest's root while other processes of the guest, its *survivors*, live on (:mod:`mig.cell.survivors`).

The root's parent gets the exit status at once: the deputy forks a *successor* and exits. From then on the guest has the successor's PID,
and keeps its agent, pipes, files and network until its last process has exited.

A deputy that gets SIGKILL cannot fork. A child's deputy then forks a substitute, which takes the same steps.
"""

from __future__ import annotations

import asyncio
import logging
import os
import signal
from collections.abc import Awaitable, Callable

from mig import job_stderr, timeouts
from mig.agent.children.children import Children
from mig.agent.deputy_handle import DeputyHandle
from mig.agent.guest import HomeGuest
from mig.agent.keepers import Keepers
from mig.agent.lifecycle import DeputyDied, Root, RootReported, State
from mig.agent.recovery.supervisor import Supervisor
from mig.agent.resources.resources import Resources
from mig.agent.termination.exit_report import ExitReport
from mig.messages import home

log = logging.getLogger(__name__)

_MOST_LISTED = 1024


class RootExit:
    """Executes the life cycle's ``ReportRootExit``. ``memory_served`` waits until the deputy holds no more memory of the guest."""

    def __init__(
        self, guest: HomeGuest, keepers: Keepers, deputy: DeputyHandle, children: Children, resources: Resources, supervisor: Supervisor,
        report: ExitReport, memory_served: Callable[[], Awaitable[None]],
    ) -> None:  # fmt: skip
        self._guest, self._keepers, self._deputy, self._children = guest, keepers, deputy, children
        self._resources, self._supervisor, self._report, self._memory_served = resources, supervisor, report, memory_served
        self._in_root_group, self._has_successor = True, False
        self._survivors_comm = ""  # the guest has the root's name for as long as it has its PID
        self._substitution: asyncio.Future[None] | None = None

    def on_deputy_death(self) -> None:
        """Pass a SIGKILL on to the root alone if the other processes can continue without its deputy, and else to the whole guest."""
        life = self._guest.life
        is_resting = life.is_reachable and life.root is Root.ALIVE and not life.is_busy and not life.is_host_dead
        holds_memory = self._deputy.holder or self._deputy.has_originals
        is_fenced = self._resources.is_fenced_by_kill
        if is_resting and not (holds_memory or is_fenced) and self._substitution is None and self._children.have_living_deputies:
            self._keepers.send(home.Signal(sig=int(signal.SIGKILL), group=not self._children.is_root_group_alive))
            self._substitution = self._guest.tasks.spawn(self._substitute())
        else:
            self._guest.post(DeputyDied())

    async def _substitute(self) -> None:
        g = self._guest
        overdue = asyncio.get_running_loop().call_later(timeouts.KILLED(), self._report_silence)
        try:
            async with asyncio.timeout(timeouts.OUTPUT()):
                self._deputy.substitute(await self._children.spawn_substitute())
                await g.until(lambda life: life.root is not Root.ALIVE or life.state is not State.ACTIVE)
        except OSError as e:
            log.warning("the processes of the killed root cannot continue: %r", e)
        else:
            if g.life.root is not Root.ALIVE:
                self._deputy.release_exit()
            if g.life.root is not Root.ALIVE or g.life.is_over:
                return
        finally:
            overdue.cancel()
        g.post(DeputyDied())  # also instead of a restart, which would revive the root

    def _report_silence(self) -> None:
        g = self._guest
        why = f"{g.row.where} has not confirmed its end after SIGKILL, so it may still hold locks and write files"
        g.emit("end", "warning", status=int(signal.SIGKILL), reason=why)
        if (fd := self._resources.externals.stderr(g.facts)) >= 0:
            job_stderr.warn(os.getpid(), g.name, [why], fd=fd, into_files=not g.can_restart)
        self._deputy.release_exit()

    async def report(self, status: int) -> None:
        """Deliver the root's output and exit status. Where that cannot be done now, the status waits for the last process."""
        g, outcome = self._guest, RootReported(Root.DEFERRED)
        log.info("the root has exited before its other processes")
        with g.reporting_errors():
            await g.until(lambda life: not life.is_moving)
            if not self._resources.root:  # on a guard, the status sends the results home, which must include the survivors'
                outcome = await self._hand_over(status)
        self._keepers.send(home.Successor(pid=g.pid, root_group=g.facts.pgid))
        g.post(outcome)
        self._supervisor.resume_saving()
        self._leave_group()
        await g.watchers.changed()

    async def _hand_over(self, status: int) -> RootReported:
        g = self._guest
        await self._memory_served()
        if self._substitution is not None:
            await self._substitution
        await self._children.on_root_exit()  # the parent may signal a survivor as soon as it has the status
        reported = status if self._substitution else await self._report.flush(self._resources.externals.synced()) or status
        may_restart = await self._supervisor.on_root_exit(status)
        if g.life.state is State.ACTIVE and (unwritten := self._resources.conflicts.unwritten):
            self._report.warn(unwritten, unreliable=True)
        self._report.take_losses()
        what = f"{g.facts.comm} ({g.pid})"
        if g.life.state is State.ACTIVE and may_restart and self._substitution is None and (keeper := self._keepers.current) is not None:
            await self._report.print_through_survivors(what, keeper)
        if g.life.state is not State.ACTIVE:  # the survivors are gone too, so the guest ends in the ordinary way
            return RootReported(Root.DEFERRED, may_restart)
        reported = self._report.status(reported)
        if self._substitution is None:  # else its PID may be another process's by now
            self._report.print_warnings(what, into_files=may_restart)
        await g.watchers.changed()
        root, comm = g.pid, g.row.comm
        try:
            successor = await self._deputy.hand_over(reported)
        except ProcessLookupError:  # it was killed, as by scancel, so its parent has a status already
            return RootReported(Root.DEFERRED, may_restart)
        except OSError as e:
            g.emit("error", "failed", error=f"{comm} ({root}) has exited, but its parent learns that only when its last process has: {e}")
            return RootReported(Root.DEFERRED, may_restart)
        g.rename(successor)
        g.update(comm=self._survivors_comm or comm)
        self._has_successor = True
        log.info("continuing as guest %d", g.pid)
        self._resources.set_deputy(successor.pid)
        if self._substitution is None:
            self._report.reset()
        if may_restart:
            self._supervisor.on_renamed()
        await g.watchers.changed()
        reason = f"the processes that it has started continue as guest {g.pid}"
        await g.event("end", "ended", pid=root, comm=comm, status=reported, reason=reason)
        return RootReported(Root.REAPED, may_restart)

    def on_survivors(self, m: home.Survivors) -> None:
        """Handle the keeper's report about the survivors."""
        if self._guest.life.root is not Root.ALIVE:
            self._survivors_comm, is_renamed = m.comm, self._has_successor or self._guest.life.root is Root.REAPED
            self._guest.update(comm=m.comm if is_renamed else self._guest.row.comm, survivors=m.pids[:_MOST_LISTED])
            self._guest.publish()
            self._resources.externals.release(m.closed)
            self._in_root_group = m.in_root_group
            self._leave_group()

    def _leave_group(self) -> None:
        """Take the successor out of the root's process group once the survivors have all left it: its signals are not for them."""
        if not self._in_root_group and self._guest.life.root is Root.REAPED and (link := self._deputy.link) is not None:
            link.join_group(0)
