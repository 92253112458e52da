"""The steps that end a guest at home when it has exited, is lost, or its deputy was killed."""

from __future__ import annotations

import asyncio
import contextlib
import logging
import os
import signal
from functools import partial

from mig import job_stderr, losses, progress, timeouts
from mig.agent.children.children import Children
from mig.agent.deputy_handle import DeputyHandle
from mig.agent.guest import HomeGuest
from mig.agent.keepers import Keepers
from mig.agent.lifecycle import Finished, Life, Move, Root
from mig.agent.recovery.supervisor import Supervisor
from mig.agent.resources.resources import Resources
from mig.agent.termination.exit_report import UNRELIABLE, ExitReport
from mig.kernel import reserve
from mig.messages import home

log = logging.getLogger(__name__)

_KILL_S = 0.45
"""Seconds that a keeper gets to kill the guest if its writes are unwanted, or its node counts as dead."""
_BUSY_CPU_S = 0.2
"""CPU seconds of the file server that count as progress of a write-back. An idle one uses less within the timeout."""
_MOST_TIMEOUTS = 120


class Terminator:
    """Executes the life cycle's ``ReportExit``, ``ReportLoss`` and ``KillGuest``.  The deputy ends whichever step fails."""

    def __init__(
        self, guest: HomeGuest, keepers: Keepers, deputy: DeputyHandle, resources: Resources, supervisor: Supervisor, report: ExitReport,
        children: Children,
    ) -> None:  # fmt: skip
        self._guest, self._keepers, self._deputy, self._resources = guest, keepers, deputy, resources
        self._supervisor, self._report, self._children = supervisor, report, children
        self.has_exited = False
        """Whether the guest's exit has been reported."""

    async def report_exit(self, status: int, positions: dict[int, int]) -> None:
        """Deliver the guest's last output, then make the deputy exit with the guest's wait status."""
        reported = status or UNRELIABLE << 8
        with self._guest.reporting_errors():
            reported = await self._conclude(status, positions)
        self._deputy.release_exit()
        await self._end_deputy(reported)
        self.has_exited = True
        self._guest.post(Finished())

    async def _conclude(self, status: int, positions: dict[int, int]) -> int:
        """Deliver the output and the warnings, release what the guest has held, and return the wait status for its parent."""
        g, externals = self._guest, self._resources.externals
        self._supervisor.stop_saving()
        with g.reporting_errors():
            await self._deputy.kill_members()  # they hold the write ends of pipes whose readers wait for EOF
        await g.until(lambda life: not life.is_busy)  # a move that has just ended, and the root's exit, are reported first
        try:
            # At home a pool's worker would have been killed in its write to a full queue, which nobody reads any more.
            is_abandoned = bool(g.facts.semaphores) and os.WIFSIGNALED(status)
            status = await self._report.flush(externals.received() if is_abandoned else externals.finished()) or status
            externals.set_positions(positions)
            if self._resources.disks.is_used and not os.WIFSIGNALED(status):
                status = await self._report.flush(self._resources.disks.wait(), "the disks are synced") or status
            if left_behind := self._resources.network.left_behind:
                await self._report.flush(left_behind.wait(is_killed=os.WIFSIGNALED(status)))
                left_behind.give_up()
        except Exception as e:
            log.exception("the guest's last output was not delivered")
            g.report_error(e)
            self._report.warn(f"its last output may be incomplete: {e}", unreliable=True)
        await reserve.wait_for_descriptors(timeouts.OUTPUT())
        with g.reporting_errors():
            self._children.check_pids()
            self._children.gap.check()
            losses.report(*externals.check_offsets())
        with g.reporting_errors():
            for loss in self._resources.network.losses():
                self._report.warn(loss, unreliable=True)
        for loss in self._resources.losses():
            self._report.warn(loss, unreliable=True)
        self._report.take_losses()
        is_cut_off = not status and externals.missed_sigpipe(lambda text: self._report.warn(text, unreliable=False))
        reported = int(signal.SIGPIPE) if is_cut_off else self._report.status(status)
        with g.reporting_errors():
            await self._supervisor.release_locks(status)
        with g.reporting_errors():
            self._supervisor.on_exit(status, reported=reported)
        self._report.print_warnings(g.name, into_files=not g.can_restart)
        with g.reporting_errors():
            externals.close()
            await self._resources.release_at_exit()
        if g.life.root is Root.REAPED:  # no parent waits, and the successor has no standard error
            reported = 0
            await g.event("end", "ended", status=self._report.status(0), reason=self._report.warnings or "its last process has exited")
        else:
            await g.watchers.changed()  # the balancer predicts the next step from this one's CPU time
            await g.event("end", "ended", status=reported, cpu_s=round(g.row.cpu_s, 2))
        return reported

    async def report_loss(self, why: str, *, after_restart: bool) -> None:
        """Tell the user that the guest is lost, and kill the deputy."""
        g = self._guest
        log.error("the guest is lost: %s", why)
        await g.until(lambda life: life.root is not Root.EXITING)
        if after_restart:
            self._report.warn(why, unreliable=True)
        elif g.facts.semaphores:  # the parent of a pool's worker may not notice
            self._report.warn(f"this worker is lost, and its pool may wait for it forever: {why}", unreliable=True)
        with g.reporting_errors():
            self._supervisor.on_lost()
        await g.event("lost", "lost", reason=f"the guest is lost: {why}", **{"from": g.row.where})
        with g.reporting_errors():
            self._report.print_warnings(g.name, into_files=bool(g.facts.semaphores))
        with g.reporting_errors():
            await self._deputy.kill_members()
        await self._end_deputy(signal.SIGKILL)
        with contextlib.suppress(TimeoutError):  # the caller of a move in progress gets its answer
            await asyncio.wait_for(g.until(lambda life: not life.is_moving), timeouts.OUTPUT())
        g.post(Finished())

    def kill_guest(self) -> None:
        """Pass on the SIGKILL that has ended the deputy, and finish when the guest has died."""
        order = home.Kill(writes_back=None if self._resources.is_fenced_by_kill else True)
        self._keepers.send(order)  # now: the signal barrier counts on it
        self._guest.tasks.spawn(self._finish_kill(order))

    async def _finish_kill(self, order: home.Kill) -> None:
        g, all_killed = self._guest, "SIGKILL for its deputy has killed all of its processes"
        warnings = [f"{all_killed}, not only the first"] if g.life.root is Root.ALIVE and self._children.were_spared else []
        if g.row.children or g.row.survivors or self._children.exist:
            g.emit("end", "ended", status=int(signal.SIGKILL), reason=all_killed)
        with g.reporting_errors():
            if not order.writes_back:
                self._supervisor.on_exit(signal.SIGKILL)
                with contextlib.suppress(TimeoutError):
                    await asyncio.wait_for(self._wait_for_keepers(order), _KILL_S)
            else:
                self._supervisor.stop_saving()
                if not await self._wait_for_write_back(order):
                    warnings.append(f"{g.row.where} has not confirmed its end after SIGKILL, so files may lack what it wrote last")
                    g.emit("end", "warning", status=int(signal.SIGKILL), reason=warnings[-1])
                self._supervisor.on_exit(signal.SIGKILL)  # the write-back needs the undo log
        with g.reporting_errors():
            if warnings and (fd := self._resources.externals.stderr(g.facts)) >= 0:
                job_stderr.warn(os.getpid(), g.name, warnings, fd=fd, into_files=not g.can_restart)
        g.post(Finished())

    async def _wait_for_write_back(self, order: home.Kill) -> bool:
        """Return whether the host has confirmed the guest's death. The timeout restarts while the file server is busy."""
        if not _has_keeper(self._guest.life):  # then it may have no file server either
            return True
        server = self._resources.files.proc.pid
        before = progress.used(server)
        try:
            killing = self._wait_for_keepers(order)
            limit = _KILL_S if self._guest.life.is_host_dead else timeouts.KILLED()
            await progress.of(killing, lambda: (progress.used(server) - before) // _BUSY_CPU_S, limit, most=_MOST_TIMEOUTS)
        except TimeoutError:
            return False
        return True

    async def _wait_for_keepers(self, order: home.Kill) -> None:
        """Wait until the present keeper has exited. If a move commits, the next one gets ``order`` too."""
        while _has_keeper(self._guest.life):
            await self._guest.until(partial(_has_left, self._guest.life.epoch))
            self._keepers.send(order)

    async def _end_deputy(self, status: int) -> None:
        await self._guest.until(lambda life: life.move is not Move.SETTLING)  # the guest may end before its deputy exists
        with self._guest.reporting_errors():
            await self._children.close()
        with self._guest.reporting_errors():
            await self._deputy.end(status)


def _has_keeper(life: Life) -> bool:
    return any(epoch >= life.epoch for epoch in life.keepers)


def _has_left(epoch: int, life: Life) -> bool:
    return life.epoch != epoch or not _has_keeper(life)
