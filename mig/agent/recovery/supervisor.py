"""The supervisor of a job with checkpoints: it schedules them, and restarts the job when its host is lost or its home has rebooted."""

from __future__ import annotations

import asyncio
import dataclasses
import logging
import signal
import time

from mig import faults, systemd
from mig.agent import cgroups
from mig.agent import lifecycle as lc
from mig.agent.children.children import Children
from mig.agent.deputy_handle import DeputyHandle
from mig.agent.guest import HomeGuest
from mig.agent.keeper_link import KeeperLink
from mig.agent.keepers import Keepers
from mig.agent.move.home_source import HomeContext
from mig.agent.recovery import job_start, restart_source
from mig.agent.recovery.checkpoints import Checkpoints
from mig.agent.recovery.guard_link import GuardLink
from mig.agent.recovery.lease_server import RENEWED_S, LeaseServer
from mig.agent.recovery.restart_source import RestartSource
from mig.agent.recovery.restarter import RestartPoint
from mig.agent.resources.home_request import RequestBuilder
from mig.agent.resources.resources import Resources
from mig.agent.signals import SignalForwarder
from mig.agent.stall_reason import Cause
from mig.agent.termination import after_takeover
from mig.agent.termination.exit_report import ExitReport
from mig.checkpoints import CUT_OFF, exclusion, hung_mounts
from mig.checkpoints.disk import ENDED, CheckpointDir, Damaged
from mig.checkpoints.files import findings
from mig.control_socket import Reply
from mig.errors import CannotMove, MigError, MoveFailed
from mig.guard import state as guard_state
from mig.guard.client import clock
from mig.guard.state import Guarded
from mig.kernel import pidfd, procfs
from mig.messages import orders
from mig.messages.converter import MAX_TITLE
from mig.migration.machine import Outcome
from mig.migration.runner import Runner, as_error
from mig.model import SaveResult
from mig.os_errors import failure

log = logging.getLogger(__name__)

SECOND_S = 60.0
"""Longest time from the first checkpoint to the second.  The first is taken as the job starts, so it saves none of the start-up work."""
SOON_S = 3.0
"""The same for a job with a guard, which gets the second checkpoint: by then most programs have opened the files that they need."""
MAX_BACKOFF_S = 30.0
"""Longest pause between two attempts at a restart; each attempt reads the whole checkpoint."""
RETRY_S = 10.0
"""Pause after a checkpoint that could not be taken; the obstacle, such as a connection, may soon be gone."""
_SETTLE_S = 0.5
"""Seconds for which a guest runs after a move before an overdue checkpoint is taken."""


class Supervisor:
    """Schedules one guest's checkpoints, and executes the life cycle's ``Restart``, ``FollowGuard`` and ``ShutDown``."""

    def __init__(
        self, guest: HomeGuest, keepers: Keepers, deputy: DeputyHandle, resources: Resources, requests: RequestBuilder,
        checkpoints: Checkpoints, signals: SignalForwarder, exit_report: ExitReport, children: Children,
    ) -> None:  # fmt: skip
        self._children = children
        self._guest, self._keepers, self._deputy, self._resources = guest, keepers, deputy, resources
        self._requests, self._checkpoints, self._signals, self._exit_report = requests, checkpoints, signals, exit_report
        checkpoints.warnings = lambda: (exit_report.lines, exit_report.unreliable)
        checkpoints.pid_ranges = children.reservations.history
        self._guard = GuardLink(lambda: checkpoints.kept, guest.event, checkpoints.on_replicated, lambda: guest.post(lc.GuardTookOver()))
        self._leases = LeaseServer(guest, keepers, self._guard, resources.conflicts)
        self.cut_off: list[int] | None = None
        """The ids of the input pipes whose writers were lost when home rebooted."""
        self._connected_at = 0.0  # wall time of the guest's last connection to a service, whose effects no undo reaches
        self._saving: asyncio.Future[None] | None = None
        self._scanning: asyncio.Future[None] | None = None
        self._restart: asyncio.Future[None] | None = None
        self._last_failure = ""
        self._began = time.monotonic()
        self._due = 0.0  # monotonic time of the next checkpoint; moves do not postpone it
        self._host_can_save = True

    # -- taking checkpoints ----------------------------------------------------------------------------------------------------

    def configure(self, order: orders.Move) -> None:
        """Apply what a move order says about checkpoints and the guard."""
        if order.saves or order.save_s:
            self._requests.enable_checkpoints()
        if self._requests.is_checkpointed and not self._guest.life.epoch:
            self._checkpoints.files.track_from_start(has_run=not order.frozen)
        if order.save_s and order.frozen and not self._guest.life.epoch:  # it can be restarted from its arrival on
            self._children.on_checkpoint(job_start.NUMBER, [self._guest.pid], ())
            self._require_lease()
        self._checkpoints.configure(order)
        if order.guarded and self._guard.by is None:
            self._guard.start(self._checkpoints.set_guard(Guarded.from_map(order.guarded)))

    async def save_now(self, order: orders.Save, reply: Reply) -> None:
        """Take a checkpoint on request, and answer the order."""
        g = self._guest
        if not self._host_can_save and g.life.can_checkpoint:
            at_home = "it has come home, where its changes to files cannot be undone"
            cause = at_home if g.row.where == g.node.name else f"{g.row.where} runs an older version"
            why = f"no checkpoint can be taken of {g.name}: {cause}; it keeps running there"
            await reply(orders.Saved(ok=False, error=CannotMove(why, hint="move it to another node first").to_wire()))
            return
        self._requests.enable_checkpoints()
        self._require_lease()
        try:
            result = await self._save(order.reason)
        except MigError as e:
            await reply(orders.Saved(ok=False, error=e.to_wire()))
        else:
            await reply(orders.Saved(ok=True, result=result))

    async def _save(self, reason: str) -> SaveResult:
        """Take a checkpoint, and report the outcome as an event.  Raises :class:`MigError`."""
        g = self._guest
        try:
            cgroups.check_thawed(g.pid, f"no checkpoint can be taken of {g.name}")
            result = await self._checkpoints.take()
        except MigError as e:
            if (why := "; ".join([e.message, *e.reasons])) != self._last_failure:  # it may be the same every 10 s for hours
                self._last_failure = why
                await g.event("checkpoint", "failed", reason=reason, error=e.message, reasons=e.reasons)
            raise
        self._last_failure = ""
        self._schedule_next()
        self._guard.replicate(self._checkpoints.number)
        self._survive_shutdown()
        await g.event("checkpoint", "saved", reason=reason, **result)
        return result

    async def on_arrival(self, can_save: bool) -> None:
        """Start or stop periodic checkpoints, depending on whether the guest's new keeper can take them."""
        self._host_can_save = can_save
        self._checkpoints.files.on_running()
        self.stop_saving()
        if can_save and self._requests.is_checkpointed:
            self._saving = self._guest.tasks.supervise(self._save_periodically)
            self._require_lease()
        else:
            self._due = 0.0
            await self._checkpoints.discard()
            self._guard.on_job_end()

    def resume_saving(self) -> None:
        """Take periodic checkpoints again, beginning now, if the guest gets any."""
        if self._saving is None and self._host_can_save and self._requests.is_checkpointed and not self._guest.life.is_over:
            self._due = 0.0
            self._saving = self._guest.tasks.supervise(self._save_periodically)

    def stop_saving(self) -> None:
        """Take no more periodic checkpoints."""
        if self._saving is not None:
            self._saving.cancel()
            self._saving = None

    async def _save_periodically(self) -> None:
        g, ahead = self._guest, time.time() - clock()
        while every := self._checkpoints.every:
            set_back = time.time() - clock() < ahead - 1  # others' changes to its files would look older than its own
            ahead = max(ahead, time.time() - clock())
            if time.monotonic() < self._due and not set_back:
                await asyncio.sleep(min(1.0, self._due - time.monotonic()))
            elif not g.life.can_checkpoint:
                await g.until(lambda life: life.can_checkpoint)
                await asyncio.sleep(_SETTLE_S)
            elif self._guard.left_s <= 0:
                await self._guard.wait_for_permit()
            elif self._checkpoints.is_busy:  # a requested checkpoint takes the place of this one
                await asyncio.sleep(_SETTLE_S)
            else:
                ahead = time.time() - clock()
                try:
                    await self._save("the clock was set back" if set_back else f"every {every:g} s")
                except MigError as e:
                    log.warning("no checkpoint: %s", "; ".join([e.message, *e.reasons]))
                    self._due = time.monotonic() + min(RETRY_S, every)

    def _schedule_next(self) -> None:
        c, now = self._checkpoints, time.monotonic()
        self._due = now + next_in(c.every, c.number, now - self._began, guarded=self._guard.by is not None)

    # -- the lease -------------------------------------------------------------------------------------------------------------

    def _require_lease(self) -> None:
        if not self._requests.is_leased:
            self._requests.require_lease()
            self._leases.start()

    async def grant_lease(self, k: KeeperLink) -> None:
        """Answer a keeper that asks whether its copy may run."""
        await self._leases.grant(k, has_asked=True)

    def on_host_stall(self, why: str) -> None:
        """Show the keeper's reason for a stall, or home's if that is the cause. ``why`` is empty if the guest runs."""
        self._leases.on_host_stall(why)

    def on_cell_destroyed(self, why: str) -> None:
        """Declare the present cell lost.  It is known to be gone, so a restart need not wait for its lease."""
        self._leases.forget(self._guest.life.epoch)
        self._guest.post(lc.CellLost(why))

    # -- the end of the job ----------------------------------------------------------------------------------------------------

    async def release_locks(self, status: int) -> None:
        """Release the file locks of a guest that has exited, even if its host had no time to, before anybody learns of the exit."""
        await self._checkpoints.release_locks(status)

    def on_exit(self, status: int | None = None, *, reported: int = 0) -> None:
        """Clean up after a guest that has exited, or (``status`` None) stays an ordinary process.

        ``reported``: the wait status that its user gets, if that differs.
        """
        if (root := self._resources.root) and status is not None:
            guard_state.note_end(root, reported or status)  # this node is its guard, and its home will ask for the status
        self.stop_saving()
        self._checkpoints.on_exit(status)
        self._guard.on_job_end()

    async def on_root_exit(self, status: int) -> bool:
        """End the protection of the job's root, which must not run again. Return whether the other processes can get checkpoints."""
        self.stop_saving()
        may_restart = await self._checkpoints.on_root_exit(status)
        if self._guard.by is not None:
            self._guard.on_job_end()
            self._guest.emit("guard", "ended", reason="its first process has exited; the others continue without a guard")
        return may_restart

    def on_renamed(self) -> None:
        self._checkpoints.on_renamed()

    def on_lost(self) -> None:
        """Clean up after a guest that is lost for good."""
        self._checkpoints.on_lost()

    # -- the host is lost ------------------------------------------------------------------------------------------------------

    def begin_restart(self, why: str) -> None:
        """Restart the guest from its last checkpoint, in the background."""
        log.warning("%s: the guest is restarted from its last checkpoint", why)
        self.stop_saving()
        self._restart = self._guest.tasks.spawn(self._restart_guest(why))

    def cancel_restart(self) -> None:
        if self._restart is not None:
            self._restart.cancel()

    async def _restart_guest(self, why: str) -> None:
        g, began, where = self._guest, time.monotonic(), self._guest.row.where
        try:
            fenced_at = time.monotonic() + self._leases.expires_in()
            await g.until(lambda life: not life.is_moving)
            g.stalls.set(Cause.GUARD, self._guard.stall_reason if self._guard.left_s <= 0 else "")
            await self._guard.wait_for_permit()
            g.stalls.clear(Cause.GUARD)
            async with hung_mounts.watched(self._checkpoints.kept, g.show_hung_mount):
                point = await self._store(fenced_at)
            self._signals.replay(self._checkpoints.signals.since(self._checkpoints.restart_point))
            self._children.on_restart(self._checkpoints.restart_point)
            if point.number == job_start.NUMBER:
                self._due = 0.0
            else:
                self._schedule_next()
            g.stalls.clear(Cause.RESTART)
            g.set_host(g.node)
        except Exception as error:  # whatever it is, the deputy must not wait for ever
            log.exception("the guest cannot be restarted")
            reasons = "; ".join(filter(None, [str(error) or repr(error), *getattr(error, "reasons", []), getattr(error, "hint", "")]))
            g.post(lc.RestartFailed(f"{why}, and it cannot be restarted: {reasons}"))
            return
        g.post(lc.Restarted())
        text = f"{why}; it resumes from its {'checkpoint' if point.number else 'start'} of {time.time() - point.taken:.0f} s ago"
        text += f", which came from its guard {point.guard}, because no local checkpoint was usable" if point.guard else ""
        text += "".join(f"; {what}" for what in dict.fromkeys(point.damaged))
        text += self._describe_old_files()
        if max(self._connected_at, self._resources.network.last_contact()) > point.taken:
            repeats = "it was connected to the network or a service after its checkpoint, and may have repeated its requests or lost input"
            text += f"; {repeats}"
            self._warn(f"it was restarted; {repeats}")
        elif self._resources.externals.service_marks.repeats_log:
            self._warn("it was restarted, so the system log has some of its lines twice")
        await g.event("recover", "stored", reason=text, total_ms=round((time.monotonic() - began) * 1e3, 1), **{"from": where})
        await g.watchers.changed()

    def _describe_old_files(self) -> str:
        old = self._checkpoints.files.old
        text = f"; it keeps its old {', '.join(old)}, replaced since" if old else ""
        for doubt in self._checkpoints.files.doubts:
            self._warn(doubt)
            text += f"; {doubt}"
        return text

    def _warn(self, text: str) -> None:
        """Add a warning for the job's exit that also outlasts a recovery from the same checkpoint."""
        self._exit_report.warn(text, unreliable=False)
        with self._guest.reporting_errors():
            findings.add_warnings(self._checkpoints.kept, [text])

    async def _store(self, fenced_at: float) -> RestartPoint:
        """Make a stored guest of the last checkpoint, and return no earlier than ``fenced_at``, when the old copy's lease has expired.

        Errors that may pass or be repaired (a full disk, no free PIDs, a killed helper, a permission) are retried for ever.  Raises
        :class:`CannotMove` for the others.
        """
        g, backoff, reported = self._guest, 0.25, ""
        while True:
            try:
                point = await self._checkpoints.restart()
                await asyncio.sleep(fenced_at - time.monotonic())
                if self._keepers.current is None:
                    raise MigError("its keeper was killed")
                return point
            except CannotMove:
                raise
            except Exception as e:
                log.exception("the guest could not be stored; retrying in %g s", backoff)
                error = failure(f"{g.node.name} cannot restart it", e, f"the restart is retried; to give up: kill -9 {g.pid}")
            await self._checkpoints.restarter.drop_stored()
            g.stalls.set(Cause.RESTART, error.message)
            if error.message != reported:
                reported = error.message
                await g.event("recover", "waits", reason=error.one_line())
            await asyncio.sleep(backoff)
            backoff = min(2 * backoff, MAX_BACKOFF_S)

    def note_connection(self) -> None:
        """Record that the guest has connected to a service, so that a restart can warn of repeated effects."""
        self._connected_at = time.time()

    def on_output_differs(self, external: int, at: int, text: str) -> None:
        """Report that the restarted guest's output differs from what was delivered before; with ``--strict``, end the guest."""
        g, strict = self._guest, self._checkpoints.strict
        e = next((e for e in g.facts.externals if e.id == external), None)
        what = f"its output to {e.key if e else external} differs from byte {at} after its checkpoint: {text}"
        g.emit("differs", "ended" if strict else "goes on", reason=what)
        is_result = e is None or e.carries_results
        self._exit_report.warn(f"it was restarted from a checkpoint, and {what}; that output comes from two runs", unreliable=is_result)
        if strict:
            g.post(lc.CellLost(what, is_final=True))

    # -- the guard -------------------------------------------------------------------------------------------------------------

    def drop_guard(self) -> None:
        """Continue the job without its guard."""
        self._guard.drop()
        self._checkpoints.drop_guard()

    async def follow_guard(self) -> None:
        """After a failover, wait until omdiscd has fetched the job's results from the guard, and end the deputy with the job's status."""
        g, guard = self._guest, self._guard.taken_by
        assert guard is not None
        await g.until(lambda life: not life.is_moving)
        self.stop_saving()
        await self._resources.stop()
        g.set_host(guard)
        g.stalls.clear(*Cause)
        await g.event("guard", "taken over", to=guard.name, reason=f"{guard.name} lost contact with this node and took the job over")
        kept = self._checkpoints.kept
        kept.record_takeover("taken")
        while not (note := kept.elsewhere).startswith(ENDED):  # a file that omdiscd writes
            await asyncio.sleep(RENEWED_S)
        status = after_takeover.settle(g, self._resources.externals, kept, int(note.removeprefix(ENDED)))
        await asyncio.to_thread(kept.forget)
        await self._deputy.end(status)
        g.post(lc.Finished())

    # -- home shuts down -------------------------------------------------------------------------------------------------------

    def detect_shutdown(self, sig: int) -> bool:
        """Return whether a signal for the guest only means that this machine shuts down, and tell the life cycle if so."""
        g = self._guest
        may_resume = not g.life.is_over and g.life.trusts_checkpoints
        if sig in (signal.SIGTERM, signal.SIGHUP, signal.SIGKILL) and may_resume and self._checkpoints.exist and systemd.stopping():
            g.post(lc.HomeShutsDown())
        return g.life.state is lc.State.SHUTTING_DOWN

    def _survive_shutdown(self) -> None:
        """From now on, watch the files that a boot removes, and take a SIGTERM to the agent for a shutdown, at which all get one."""
        asyncio.get_running_loop().add_signal_handler(signal.SIGTERM, self._guest.post, lc.HomeShutsDown())
        self._scanning = self._scanning or self._guest.tasks.supervise(self._checkpoints.files.scan_periodically)

    async def shut_down(self) -> None:
        """Record an orderly shutdown beside the checkpoints and at the guard, and end the deputy."""
        log.info("this machine shuts down: the guest restarts from its last checkpoint afterwards")
        await self._resources.stop()
        await self._checkpoints.files.scan()
        try:
            number = time.time_ns()
            await asyncio.to_thread(self._checkpoints.kept.record_shutdown, number)
        except OSError as e:
            log.error("the orderly shutdown cannot be recorded: %s", e)
        else:
            await self._guard.announce_shutdown(number)
        # An exit status, not a signal: a shell reports a signal on its standard error, which may be a file that the job writes to.
        await self._deputy.end(128 + signal.SIGTERM << 8)
        self._guest.post(lc.Finished())

    # -- home has rebooted -----------------------------------------------------------------------------------------------------

    async def revive(self, order: orders.Revive, reply: Reply) -> None:
        """Recover a job whose deputy is gone from its checkpoint.  The agent's process becomes the job's new deputy."""
        g = self._guest
        await g.until(lambda life: not life.is_busy)
        g.post(lc.MoveAdvanced(lc.Move.SETTLING))
        try:
            g.tree_lock.acquire(g.pid)
            old = CheckpointDir.named(order.checkpoint.partition("/")[0])
            async with exclusion.exclusive(old, g.node.name), hung_mounts.watched(old, g.show_hung_mount):
                taken = await self._revive(order, old)
        except (MigError, OSError) as e:
            error = e if isinstance(e, MigError) else MoveFailed(f"{order.checkpoint} cannot be resumed: {e}")
            await g.event("recover", "failed", error=error.message, reason="; ".join(filter(None, [*error.reasons, error.hint])))
            await reply(orders.Moved(ok=False, error=error.to_wire()))
            g.post(lc.Finished())
            return
        finally:
            g.tree_lock.release()
            g.post(lc.MoveAdvanced(lc.Move.NONE))
        text = f"it resumes from its checkpoint of {time.time() - taken:.0f} s ago{self._describe_old_files()}"
        await g.event("recover", "stored", reason=text)
        self.cut_off = [e.id for e in g.facts.externals if e.kind == "pipe" and e.dir == "r" and not e.ended] or None
        if self.cut_off:
            await g.event("recover", "cut off", reason=CUT_OFF)
        await reply(orders.Moved(ok=True, result={"pid": g.pid, "to": g.node.name}))

    async def _revive(self, order: orders.Revive, old: CheckpointDir) -> float:
        """Return the wall time at which the checkpoint was taken."""
        g, kept = self._guest, self._checkpoints.kept
        if (about := old.about()).root and guard_state.yielded(guard_state.of_tree(about.root)):  # a later failback waits for our lock
            raise CannotMove(f"{about.comm} ({about.pid}) cannot resume here: its home has taken it back")
        await exclusion.wait_until_fenced(old)
        await faults.reach(faults.Fault.BEFORE_ADOPTED)
        self._check_placeholder(old)
        try:
            state, begin = await self._checkpoints.adopt(order.checkpoint, trust=order.trust)
        except (CannotMove, Damaged):
            old.clear_restart()  # a retry would fail in the same way
            raise
        for warning in state.warnings:
            self._exit_report.warn(warning, unreliable=state.unreliable)
        self._requests.enable_checkpoints()
        if guarded := self._checkpoints.guarded:
            self._guard.start(guarded, has_replica=True)
        self._require_lease()
        g.resume_as(f := state.facts)
        title = "\0".join([f.comm, *kept.about().command])[:MAX_TITLE]
        self._children.on_checkpoint(int(order.checkpoint.rpartition("/")[2]), f.tree, ())
        self._children.reservations.resume(state.pid_ranges)
        g.update(uid=f.uid, rss=f.rss, cpu_s=f.cpu_s, uses=f.uses)

        async def store() -> None:
            await self._guard.wait_for_permit()
            await begin()

        source = RestartSource(HomeContext(g.pid, g.node, self._resources, self._keepers.listener), f, order.ends, g.new_move_id(), store)
        try:
            result = await Runner(source, list(restart_source.PLAN)).run()
            if result.outcome is Outcome.ARRIVED:
                await self._deputy.convert(source, title)
            await source.settled(result.outcome)
        finally:
            await source.close()
        if result.outcome is not Outcome.ARRIVED:
            kept.directory.rename(old.directory)  # the caller retries, reverts or drops it by that name
            self._check_placeholder(old)
            raise as_error(result, f"{g.name} could not be restarted", g.node.name, left="saved")
        kept.clear_restart()
        with g.reporting_errors():
            if not g.life.is_over and (about := kept.about()).failed:  # only now may a boot restart it
                kept.note(dataclasses.replace(about, failed=False))
        g.set_host(g.node)
        self._schedule_next()
        self._survive_shutdown()
        return state.taken

    def _check_placeholder(self, kept: CheckpointDir) -> None:
        """Raise :class:`MoveFailed` if the process that is to become the deputy has exited."""
        g = self._guest
        if not pidfd.still(g.who) or procfs.is_exiting(g.pid):
            raise MoveFailed(
                f"{kept.about().comm} is not resumed on {g.node.name}; it does not run, and its checkpoint is kept",
                reasons=[f"process {g.pid}, which was to become its deputy, has exited"],
                hint=f"to try again: mosctl recover {kept.name}",
            )


def next_in(every: float, number: int, age: float, *, guarded: bool) -> float:
    """Return the seconds from checkpoint ``number`` to the next, for a job that has had checkpoints for ``age`` seconds.

    A guard's replica is of little use while the job is still opening the files that it needs.  So a guarded job is checkpointed each time
    its age has doubled, until that interval reaches ``every``.
    """
    if guarded:
        return min(every, max(SOON_S, age))
    return every if number > 1 else min(every, SECOND_S)
