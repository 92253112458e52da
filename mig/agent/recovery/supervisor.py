"""When the guest is saved, and what happens when its host is lost, or its home was restarted."""

from __future__ import annotations

import asyncio
import contextlib
import logging
import signal
import time
from typing import Protocol

from mig import systemd, timeouts
from mig.agent import cgroups
from mig.agent.deputy_handle import DeputyHandle
from mig.agent.exit_report import ExitReport
from mig.agent.keeper_link import KeeperLink
from mig.agent.move.home_source import HomeContext
from mig.agent.recovery import checkpoints, lease_server, restart_source
from mig.agent.recovery.checkpoints import RUNS, Checkpoints
from mig.agent.recovery.guard_link import GuardLink
from mig.agent.recovery.lease_server import RENEWED_S, LeaseServer
from mig.agent.recovery.restart_source import RestartSource
from mig.agent.resources.mmap_conflict import lacking
from mig.agent.stall_reason import Cause
from mig.checkpoints import CUT_OFF, disk
from mig.checkpoints.disk import ENDED
from mig.checkpoints.lease import stands_after
from mig.control_socket import ControlSocket, Reply
from mig.errors import CannotMove, MigError, MoveFailed
from mig.guard import state as notes
from mig.guard.client import clock
from mig.guard.state import Guarded
from mig.kernel import pidfd, procfs
from mig.messages import home, orders
from mig.migration.machine import Outcome
from mig.migration.runner import Runner, as_error
from mig.model import NodeInfo, SaveResult
from mig.os_errors import failure

log = logging.getLogger(__name__)

SECOND_S = 60.0
"""After the first checkpoint, which is taken when a job begins: what is lost with it would be the whole start of the program."""
SOON_S = 3.0
"""The same for a job with a guard, which gets the second one: by then most programs have opened what they need."""
AT_THE_LATEST_S = 30.0
"""After a new start that failed; each reads the whole checkpoint."""
AGAIN_S = 10.0
"""After a checkpoint that could not be taken; what stands in the way, such as a connection, may be over soon."""


class Agent(checkpoints.Owner, lease_server.Owner, Protocol):
    """What is needed of the home agent."""

    pid: int
    moving: asyncio.Lock
    late: list[tuple[int, bool]]
    links: dict[int, KeeperLink]
    exit_report: ExitReport
    deputy: DeputyHandle
    watchers: ControlSocket

    def answer_hop(self, answer: home.Moved) -> None: ...
    def finish(self) -> None: ...
    def idle_state(self) -> str: ...
    def is_at(self, host: NodeInfo) -> None: ...


class Supervisor:
    """Of one agent's guest."""

    def __init__(self, agent: Agent) -> None:
        self.agent = agent
        self.checkpoints = Checkpoints(agent)
        self.guard = GuardLink(lambda: self.checkpoints.kept, agent.event, self._guard_has, self._taken_over)
        self.leases = LeaseServer(agent, self.checkpoints, self.guard)
        self.starting_again = False
        self.connected_at = 0.0
        """Wall time at which the guest was last seen to make a connection, whose effects no undo reaches."""
        self.cut_off: list[int] | None = None
        """Input pipes whose writer was lost when home restarted, by their ids."""
        agent.conflicts.lacks = self._lacks
        self._saving: asyncio.Future[None] | None = None
        self._why_not = ""
        """Why the last checkpoint could not be taken."""
        self._leaving = False
        self._began = time.monotonic()
        self._due = 0.0
        """When the next checkpoint is, by the monotonic clock; moves do not put it off."""
        self._again: asyncio.Task[object] | None = None
        self._host_saves = True

    # -- saving -------------------------------------------------------------------------------------------------------------------

    def wanted(self, order: orders.Move) -> None:
        """What an order says of checkpoints."""
        self.checkpoints.wanted |= bool(order.saves or order.save_s)
        if self.checkpoints.wanted and not self.agent.present()[0]:
            self.agent.resources.tracked, self.checkpoints.files.untracked = True, not order.frozen
        self.checkpoints.flags = order.flags or self.checkpoints.flags
        if order.save_s:
            self.checkpoints.every, self.checkpoints.strict = order.save_s, bool(order.strict)
            self.checkpoints.keep(order.keep or 0)
        if order.guarded and self.guard.by is None:
            self.guard.begin(self.checkpoints.guard_by(Guarded.from_map(order.guarded)))

    async def save_order(self, order: orders.Save, reply: Reply) -> None:
        """Take a checkpoint now."""
        a = self.agent
        if not self._host_saves and a.row.where != a.node.name and a.row.state in RUNS:
            why = f"no checkpoint can be taken of {a.facts.comm} ({a.pid}): {a.row.where} runs an older version; it runs on there"
            await reply(orders.Saved(ok=False, error=CannotMove(why, hint="move it to another node first").to_wire()))
            return
        self.checkpoints.wanted = True
        self.leases.begin()
        try:
            result = await self._save(order.reason)
        except MigError as e:
            await reply(orders.Saved(ok=False, error=e.to_wire()))
        else:
            await reply(orders.Saved(ok=True, result=result))

    async def _save(self, reason: str) -> SaveResult:
        """Take a checkpoint, and tell what came of it.  Raises :class:`MigError`."""
        try:
            cgroups.check_thawed(self.agent.pid, f"no checkpoint can be taken of {self.agent.facts.comm} ({self.agent.pid})")
            result = await self.checkpoints.take()
        except MigError as e:
            if (why := "; ".join([e.message, *e.reasons])) != self._why_not:  # it may be the same every 10 s for hours
                self._why_not = why
                await self.agent.event("checkpoint", "failed", reason=reason, error=e.message, reasons=e.reasons)
            raise
        self._why_not = ""
        self.guard.saved(self.checkpoints.number)
        self._outlives_home()
        await self.agent.event("checkpoint", "saved", reason=reason, **result)
        return result

    async def arrived(self, saves: bool) -> None:
        """The guest has come to a place from which checkpoints can be taken, or to one from which they cannot."""
        self._host_saves = saves
        self.checkpoints.files.runs()
        if self._saving is not None:
            self._saving.cancel()
            self._saving = None
        if saves and self.checkpoints.wanted:
            self._saving = self.agent.tasks.spawn(self._save_regularly())
            self.leases.begin()
        else:
            self._due = 0.0
            await self.checkpoints.stop()
            self.guard.over()

    def stop_saving(self) -> None:
        """Take no more regular checkpoints."""
        if self._saving is not None:
            self._saving.cancel()

    def ended(self, status: int | None = None, *, reported: int = 0) -> None:
        """The guest has ended by itself, or stays an ordinary process of this machine.  ``reported``: the status that its user gets, if
        that is another."""
        if (root := self.agent.resources.root) and status is not None:
            notes.note_end(root, reported or status)  # its home will ask for that
        self.stop_saving()
        self.checkpoints.ended(status)
        self.guard.over()

    async def _save_regularly(self) -> None:
        ahead = time.time() - clock()
        while self.checkpoints.every:
            set_back = time.time() - clock() < ahead - 1  # what others change in its files would look older than its own changes
            ahead = max(ahead, time.time() - clock())
            if time.monotonic() < self._due and not set_back:
                await asyncio.sleep(min(1.0, self._due - time.monotonic()))
            elif self.agent.moving.locked() or self.agent.row.state not in RUNS or self.guard.left_s <= 0:
                await asyncio.sleep(0.5)
            else:
                ahead = time.time() - clock()
                try:
                    await self._save("the clock was set back" if set_back else f"every {self.checkpoints.every:g} s")
                    self._due = time.monotonic() + self._next_in()
                except MigError as e:
                    log.warning("no checkpoint: %s", "; ".join([e.message, *e.reasons]))
                    self._due = time.monotonic() + min(AGAIN_S, self.checkpoints.every)

    def _next_in(self) -> float:
        """Seconds from one checkpoint to the next."""
        c = self.checkpoints
        return next_in(c.every, c.number, time.monotonic() - self._began, guarded=self.guard.by is not None)

    # -- its host is lost ----------------------------------------------------------------------------------------------------------

    async def start_again(self, why: str) -> str:
        """Start the guest from its last checkpoint; returns "", or why that was not possible."""
        a = self.agent
        self.starting_again, self._again = True, asyncio.current_task()
        self.checkpoints.came_from, self.checkpoints.damaged = "", []
        began, where = time.monotonic(), a.row.where
        log.warning("%s: the guest is started again from its last checkpoint", why)
        e = MoveFailed(f"{a.facts.comm} ({a.pid}) was lost: {why}; it is started again from its last checkpoint")
        a.answer_hop(home.Moved(ok=False, error=e.to_wire()))
        a.change(state="settling")
        try:
            self.stop_saving()
            self.checkpoints.gone()
            for k in list(a.links.values()):
                k.hang_up()  # whatever it still says comes from a copy that does not count any more
            a.links.clear()
            a.listener.hosts.pop(a.present()[0] + 1, None)  # nor does one that a move was about to make
            stands = time.monotonic() + self.leases.stands_in()
            async with a.moving:
                a.stalls.set(Cause.GUARD, self.guard.standing)
                await self.guard.permitted()
                a.stalls.clear(Cause.GUARD)
                taken = await self._store(stands)
            a.late = self.checkpoints.signals()
            self._due = time.monotonic() + self._next_in()
            a.change(state=a.idle_state())
            a.stalls.clear(Cause.RESTART)
            a.is_at(a.node)
        except Exception as error:  # whatever it is, the deputy must not wait for ever
            log.exception("it cannot be started again")
            a.change(state=a.idle_state())  # who ends the deputy waits while it settles
            reasons = "; ".join(filter(None, [str(error) or repr(error), *getattr(error, "reasons", []), getattr(error, "hint", "")]))
            return f"{why}, and it cannot be started again: {reasons}"
        finally:
            self.starting_again = self._again is None
        again = f"{why}; it goes on from its checkpoint of {time.time() - taken:.0f} s ago"
        again += f", which came from its guard {guard}, as none here could be used" if (guard := self.checkpoints.came_from) else ""
        again += "".join(f"; {what}" for what in dict.fromkeys(self.checkpoints.damaged))
        again += self._with_old_files()
        if max(self.connected_at, a.resources.network.last_contact()) > taken:
            repeats = "it was connected to the network or a service after its checkpoint, and may have done there twice what it did"
            again += f"; {repeats}"
            a.exit_report.warn(f"it was restarted; {repeats}", unreliable=False)
        took = round((time.monotonic() - began) * 1e3, 1)
        await a.event("recover", "stored", reason=again, total_ms=took, **{"from": where})
        await a.watchers.changed()
        return ""

    def _with_old_files(self) -> str:
        old = self.checkpoints.files.old
        return f"; it keeps its old {', '.join(old)}, replaced since" if old else ""

    async def may_resume(self) -> bool:
        """Whether the stored guest's files are still as they were found when it was restarted.  If not, it is restarted once more."""
        if await self.checkpoints.files.are_unchanged():
            return True
        self.agent.tasks.spawn(self.agent.lost("a file that it uses has changed while it waited for a node"))
        return False

    async def _store(self, stands: float) -> float:
        """Make a stored guest of the last checkpoint; returns when that was taken.  Raises :class:`CannotMove`.

        ``stands``: from when on no other copy can run, by the monotonic clock.  A job is not given up for what may pass, or be mended: a
        full disk, no pids, a killed helper, a permission."""
        a, wait, said = self.agent, 0.25, ""
        while True:
            try:
                taken = await self.checkpoints.start_again()
                await asyncio.sleep(stands - time.monotonic())
                if a.present()[1] is None:
                    raise MigError("its keeper was killed")
                return taken
            except CannotMove:
                raise
            except Exception as e:
                log.exception("it could not be stored; once more in %g s", wait)
                error = failure(f"{a.node.name} cannot start it again", e, f"that is tried until it can, or kill -9 {a.pid}")
            await self.checkpoints.drop_stored()
            a.stalls.set(Cause.RESTART, error.message)
            if error.message != said:
                said = error.message
                await a.event("recover", "waits", reason="; ".join(filter(None, [said, *error.reasons, error.hint])))
            await asyncio.sleep(wait)
            wait = min(2 * wait, AT_THE_LATEST_S)

    def _not_again(self) -> None:
        """The job goes on in another way: the end of its keeper's connection is no loss, and a new start that waits is dropped."""
        if self.starting_again and self._again is not None:
            self._again.cancel()
        self.starting_again, self._again = True, None

    def differs(self, external: int, at: int, text: str) -> None:
        """Started again, the guest has not written what it had written before."""
        a = self.agent
        e = next((e for e in a.facts.externals if e.id == external), None)
        what = f"its output to {e.key if e else external} is another from byte {at} after its checkpoint on: {text}"
        a.tasks.spawn(a.event("differs", "ended" if self.checkpoints.strict else "goes on", reason=what))
        # Programs read pipes and would take the spliced output for a result; people read terminals and standard error.
        is_result = e is None or (e.kind == "pipe" and any(fd != 2 for _, fd in e.holders))
        a.exit_report.warn(f"it was restarted from a checkpoint, and {what}; that output comes from two runs", unreliable=is_result)
        if self.checkpoints.strict:
            self.checkpoints.give_up()
            a.tasks.spawn(a.lost(what))

    def alone(self) -> None:
        """The job has no guard any more."""
        self.guard.alone()
        self.checkpoints.alone()

    def _guard_has(self) -> None:
        self.checkpoints.guard_has = True

    def _taken_over(self, guard: NodeInfo) -> None:
        """The guard could not hear us, and has the job now."""
        self.agent.tasks.spawn(self._elsewhere(guard))

    async def _elsewhere(self, guard: NodeInfo) -> None:
        """Ours ends, wherever it stands still; its deputy ends when the job has ended at the guard, and omdiscd has its results."""
        a = self.agent
        self._not_again()
        self.checkpoints.give_up()
        self.checkpoints.gone()
        for k in list(a.links.values()):
            with contextlib.suppress(OSError):
                await k.send(home.Kill())
            k.hang_up()
        a.links.clear()
        async with a.moving:
            self.stop_saving()
            await a.resources.stop()
            a.is_at(guard)
            a.stalls.clear(*Cause)
            a.change(state="running")
        await a.event("guard", "taken over", to=guard.name, reason=f"{guard.name} had not heard this node, and goes on with it")
        kept = self.checkpoints.kept
        kept.goes_elsewhere("taken")
        while not (said := kept.elsewhere).startswith(ENDED):
            await asyncio.sleep(RENEWED_S)
        await asyncio.to_thread(kept.forget)
        await a.deputy.end(int(said.removeprefix(ENDED)))
        a.finish()

    def _lacks(self, path: str) -> None:
        """This node was the job's guard, and has no copy of a file that the job needs only now."""
        self.agent.tasks.spawn(self.agent.event("guard", "waits", reason=lacking(path)))

    # -- home goes down ---------------------------------------------------------------------------------------------------------------

    def ends_with_home(self, sig: int) -> bool:
        """Whether a signal to the guest's process here only means that this machine is shut down; the guest goes on afterwards."""
        if self._leaving:
            return True
        if sig not in (signal.SIGTERM, signal.SIGHUP, signal.SIGKILL) or not self.checkpoints.there or not systemd.stopping():
            return False
        self._leave()
        return True

    def _outlives_home(self) -> None:
        """From now on it can go on after a shutdown, at which all processes get SIGTERM."""
        asyncio.get_running_loop().add_signal_handler(signal.SIGTERM, self._leave)

    def _leave(self) -> None:
        if not self._leaving:
            self._leaving = True
            self.agent.tasks.spawn(self._home_goes_down())

    async def _home_goes_down(self) -> None:
        a = self.agent
        log.info("this machine is shut down: the guest goes on from its last checkpoint afterwards")
        self._not_again()
        for k in list(a.links.values()):
            k.hang_up()
        await a.resources.stop()
        try:
            number = time.time_ns()
            await asyncio.to_thread(self.checkpoints.kept.leave, number)
        except OSError as e:
            log.error("that all is on the disk cannot be noted: %s", e)
        else:
            await self.guard.leave(number)
        # a shell tells of a signal on its standard error, which may be a file that the job writes to; of a status it does not
        await a.deputy.end(128 + signal.SIGTERM << 8)
        a.finish()

    # -- home was restarted --------------------------------------------------------------------------------------------------------

    async def revive(self, order: orders.Revive, reply: Reply) -> None:
        """Stand for a guest whose process here is gone; the process of this agent is its deputy from now on."""
        a = self.agent
        try:
            async with a.moving:
                taken = await self._revive(order)
        except (MigError, OSError) as e:
            error = e if isinstance(e, MigError) else MoveFailed(f"{order.checkpoint} cannot go on: {e}")
            await a.event("recover", "failed", error=error.message, reason="; ".join(filter(None, [*error.reasons, error.hint])))
            await reply(orders.Moved(ok=False, error=error.to_wire()))
            a.finish()
            return
        again = f"it goes on from its checkpoint of {time.time() - taken:.0f} s ago{self._with_old_files()}"
        await a.event("recover", "stored", reason=again)
        self.cut_off = [e.id for e in a.facts.externals if e.kind == "pipe" and e.dir == "r" and not e.ended] or None
        if self.cut_off:
            await a.event("recover", "cut off", reason=CUT_OFF)
        await reply(orders.Moved(ok=True, result={"pid": a.pid, "to": a.node.name}))

    async def _revive(self, order: orders.Revive) -> float:
        a = self.agent
        await _old_copy_stands(order.checkpoint)
        state, begin = await self.checkpoints.adopt(order.checkpoint, trust=order.trust)
        if guarded := self.checkpoints.guarded:
            self.guard.begin(guarded, needed=True)
        self.leases.begin()
        a.facts = f = state.facts
        a.change(comm=f.comm, uid=f.uid, rss=f.rss, cpu_s=f.cpu_s, uses=f.uses, state="settling")

        async def stored() -> None:
            await self.guard.permitted()
            await begin()

        source = RestartSource(HomeContext(a.pid, a.node, a.resources, a.listener), f, order.ends, a.new_move(), stored)
        try:
            result = await Runner(source, list(restart_source.PLAN)).run()
            if result.outcome is Outcome.ARRIVED:
                await a.deputy.convert(source)
            await source.settled(result.outcome)
        finally:
            await source.close()
        if result.outcome is not Outcome.ARRIVED:
            raise as_error(result, f"{f.comm} ({a.pid}) could not be started again", a.node.name, left="saved")
        a.change(state=a.idle_state())
        a.is_at(a.node)
        self._due = time.monotonic() + self._next_in()
        self._outlives_home()
        return state.taken


def next_in(every: float, number: int, age: float, *, guarded: bool) -> float:
    """Seconds until the checkpoint after ``number``, of a job that is saved for ``age`` seconds.

    What a guard has is of little use while the job still opens files that it needs.  So there it is saved again each time that its age has
    doubled, until that is as long as it is to be anyway.
    """
    if guarded:
        return min(every, max(SOON_S, age))
    return every if number > 1 else min(every, SECOND_S)


async def _old_copy_stands(checkpoint: str) -> None:
    """Returns when no copy of the guest can run any more on a host that has not heard of the end of its home: see :mod:`mig.cell.lease`."""
    kept, _ = disk.find(checkpoint)
    silent = 0.0
    if kept.about().boot != pidfd.boot_id():
        silent = procfs.age_s(1)
    await asyncio.sleep(max(0.0, stands_after(timeouts.factor()) - silent))
