"""The home agent of one guest: it connects the agent's parts, and routes orders, keepers' messages and instructions to them.

There is one agent process for each guest that has left home at least once.  It outlives omdiscd, which only watches it and gives orders.
"""

from __future__ import annotations

import asyncio
import contextlib
import logging
import signal
import socket
import time
from functools import partial
from typing import NamedTuple

from mig import faults, job_stderr, losses, timeouts, wire
from mig.agent import cgroups, keeper_link
from mig.agent import lifecycle as lc
from mig.agent.children.children import Children
from mig.agent.deputy_handle import DeputyHandle
from mig.agent.guest import HomeGuest
from mig.agent.keeper_link import KeeperLink
from mig.agent.keepers import Keepers
from mig.agent.listener import ParkedListener
from mig.agent.move.coordinator import MoveCoordinator
from mig.agent.recovery.checkpoints import Checkpoints
from mig.agent.recovery.supervisor import Supervisor
from mig.agent.resources import address_change
from mig.agent.resources.externals import Externals
from mig.agent.resources.fileserver_link import FileServerLink
from mig.agent.resources.home_request import RequestBuilder
from mig.agent.resources.ipc_claims import IpcClaims
from mig.agent.resources.mmap_conflict import ConflictResolver
from mig.agent.resources.network_link import NetworkLink
from mig.agent.resources.resources import Resources
from mig.agent.resources.services import Services
from mig.agent.signal_barrier import SignalBarrier
from mig.agent.signals import SignalForwarder, to_message
from mig.agent.split.parts import Parts
from mig.agent.split.relatives import Relatives
from mig.agent.termination import idle_exit
from mig.agent.termination.exit_report import ExitReport
from mig.agent.termination.root_exit import RootExit
from mig.agent.termination.terminator import Terminator
from mig.control_socket import Reply
from mig.deputy import link, short_writes
from mig.errors import BadInput, CannotMove
from mig.kernel import pidfd, reserve
from mig.messages import cell_network, departure, home, orders, split, watch
from mig.messages.message import read
from mig.model import NodeInfo
from mig.network.ports import Question
from mig.tasks import lasting

log = logging.getLogger(__name__)

_LAST_MESSAGES_S = 0.05
"""Seconds between the end of the life cycle and the agent's exit, in which its last messages are sent."""


class Parked(NamedTuple):
    """What an agent keeps for its next guest (:mod:`mig.standby`), which goes to the same ``host``."""

    files: FileServerLink
    listener: ParkedListener
    host: NodeInfo


class Agent:
    """The home agent of process ``pid``.  Each part gets the parts that are created before it, and callbacks for the rest."""

    def __init__(self, pid: int, node: NodeInfo, starter: socket.socket | None = None) -> None:
        self.guest: HomeGuest = HomeGuest(pid, node, self._execute, lambda: self.checkpoints.cover_host, self._obey, starter)
        g = self.guest
        self.keepers = Keepers(g, lambda k: self.moves.on_connect(k), self._on_keeper_message, self._on_keeper_closed, self._on_service)
        self.deputy = DeputyHandle(
            pid, self._on_deputy_signal, self._on_deputy_death, lambda m: self.children.forward(m), lambda: self.children.wake()
        )
        self.children: Children = Children(
            g, self.keepers, self.deputy, lambda sig: self.supervisor.detect_shutdown(sig),
            lambda why: self.exit_report.warn(why, unreliable=False),
        )  # fmt: skip
        self.externals = Externals(
            pid, self._close_descriptors, lambda on: self.keepers.send(home.Foreground(on=on)),
            lambda *what: self.supervisor.on_output_differs(*what), self._on_connection_failed,
            lambda why: self._notify(home.Notice(kind="error", text=why, prints=True)),
        )  # fmt: skip
        self.services = Services(self.deputy, self.externals, lambda: self.supervisor.note_connection())
        self.signals = SignalForwarder(g, self.children.send_signal, self.deputy, self.externals)
        self._barrier = SignalBarrier(g, self.keepers, lambda: [self.signals, self.children], self.children.report_and_warn)
        self.deputy.watch, self.externals.eof_gates.deliver_signals = self._barrier.watch, self._barrier.deliver_all
        self.network = NetworkLink(g, self.keepers, lambda why, unreliable: self.exit_report.warn(why, unreliable=unreliable))
        self.conflicts = ConflictResolver(
            g, self.keepers.send, self._move, lambda: self.moves.order, lambda: self.requests.is_checkpointed, self._notify
        )
        self.resources = Resources(g, self.keepers, self.externals, self.conflicts, self.network.network)
        self.relatives = Relatives(g, self.keepers, self.children.pids)
        self.requests: RequestBuilder = RequestBuilder(g, self.keepers.listener, self.resources, self.relatives.groups)
        self.exit_report = ExitReport(g)
        self.checkpoints: Checkpoints = Checkpoints(g, self.keepers, self.resources, self.requests)
        self.moves: MoveCoordinator = MoveCoordinator(
            g, self.keepers, self.deputy, self.resources, self.network, self.requests, self.checkpoints, self.children, self.relatives
        )
        self.supervisor: Supervisor = Supervisor(
            g, self.keepers, self.deputy, self.resources, self.requests, self.checkpoints, self.signals, self.exit_report, self.children
        )
        self.terminator = Terminator(g, self.keepers, self.deputy, self.resources, self.supervisor, self.exit_report, self.children)
        self.parts = Parts(g, self.keepers, self.resources, self.requests, self.children, self.relatives)
        self._ipc_claims = IpcClaims()
        self.root_exit = RootExit(
            g, self.keepers, self.deputy, self.children, self.resources, self.supervisor, self.exit_report, self.moves.wait_until_served
        )
        self._done = asyncio.Event()
        self._parked_listener: ParkedListener | None = None

    @property
    def parked(self) -> Parked | None:
        """What :meth:`run` has left for another guest."""
        files, listener, host = self.resources.parked, self._parked_listener, self.moves.first_host
        return None if files is None or listener is None or host is None else Parked(files, listener, host)

    async def run(self, parked: Parked | None = None, *, may_stand_by: bool = False) -> None:
        """Serve until the guest has ended, or the process turns out to stay at home.

        ``parked`` is what the previous guest has left. With ``may_stand_by``, this one may leave :attr:`parked` in turn.
        """
        g = self.guest
        self.requests.may_stand_by = may_stand_by
        if parked is None:
            self.keepers.listener.listen(g.node.addr)
        else:
            self.resources.parked = parked.files
            self.keepers.listener.unpark(parked.listener, g.node.addr)
        g.watchers.start()
        g.tasks.supervise(partial(address_change.follow, g.node, self.keepers.listener, self.resources))
        g.tasks.spawn(lasting(self.signals.watch_sigstop, 1.0))
        g.tasks.spawn(lasting(partial(cgroups.follow, lambda: g.pid, lambda: g.life.epoch, self.keepers.send), 1.0))
        g.tasks.spawn(lasting(self.children.run, 1.0))
        g.tasks.spawn(self.children.parent_death.watch_parent())
        g.tasks.supervise(partial(idle_exit.watch, g))
        await self._done.wait()
        await faults.reach(faults.Fault.BEFORE_QUIT)
        g.tasks.cancel()
        with g.reporting_errors():
            await self.moves.close()
        with g.reporting_errors():
            await self.deputy.kill_members()
        with g.reporting_errors():
            await self.children.close()
            await self.children.release()
        self.externals.close()
        self.services.close()
        self.keepers.close()
        self._barrier.close()
        self.deputy.close()
        await self.resources.stop(park=self._parked_listener is not None and self._has_exited_in_first_cell())
        self.deputy.release_exit()
        g.watchers.close()
        await short_writes.wait_for_background()
        if pidfd.still(g.who):  # its first move has failed, and its exit status is not ours to change
            job_stderr.warn(g.pid, g.name, losses.take(g.node.name))

    def _has_exited_in_first_cell(self) -> bool:
        return self.terminator.has_exited and self.guest.life.epoch == 1 and not (self.requests.is_checkpointed or self.parts.exist)

    # -- instructions of the life cycle ----------------------------------------------------------------------------------------

    def _execute(self, instruction: lc.Instruction) -> None:
        spawn = self.guest.tasks.spawn
        match instruction:
            case lc.AnswerMove():
                self.moves.answer(instruction)
            case lc.SendSignals():
                self.checkpoints.signals.on_sent()
                self._barrier.before_queued_signals()
                self.signals.flush()
                self.children.flush()
            case lc.DropKeepers(kill=kill):
                self.keepers.drop_all(kill=kill)
                self.checkpoints.on_keeper_lost()
            case lc.Restart(why=why):
                self.supervisor.begin_restart(why)
            case lc.CancelRestart():
                self.supervisor.cancel_restart()
            case lc.ReportExit(status=status, positions=positions):
                spawn(self.terminator.report_exit(status, dict(positions)))
            case lc.ReportRootExit(status=status):
                spawn(self.root_exit.report(status))
            case lc.ReportLoss(why=why, after_restart=after_restart):
                spawn(self.terminator.report_loss(why, after_restart=after_restart))
            case lc.KillGuest():
                self.terminator.kill_guest()
            case lc.FollowGuard():
                spawn(self.supervisor.follow_guard())
            case lc.ShutDown():
                spawn(self.supervisor.shut_down())
            case lc.StayAtHome():
                self.supervisor.on_exit()
            case lc.Quit():
                asyncio.get_running_loop().call_later(_LAST_MESSAGES_S, self._done.set)
                asyncio.get_running_loop().call_later(timeouts.DEPUTY(), self.deputy.release_exit)  # a cleanup may wait for the deputy
                if self.requests.may_stand_by and self._has_exited_in_first_cell():  # now, before the keeper opens its spares
                    self._parked_listener = self.keepers.listener.park()

    # -- orders from omdiscd ---------------------------------------------------------------------------------------------------

    async def _move(self, wanted: orders.Move, reply: Reply) -> None:
        """Carry out a move once no checkpoint is being dumped.  Either would thaw the guest under the other."""
        await self.checkpoints.yield_to_move()
        await self.moves.move(wanted, reply)

    async def _obey(self, m: wire.Map, reply: Reply) -> None:
        g = self.guest
        match read(m, *orders.ORDERS, split.Split):
            case orders.Move() | orders.Revive() if g.life.state is lc.State.DONE:
                why = f"the home agent of {g.name} on {g.node.name} is exiting; nothing was done"
                await reply(orders.Moved(ok=False, error=CannotMove(why, hint="try again").to_wire()))
            case split.Split() as order:
                await self.parts.serve(order, reply)
            case watch.Look(part=int(pid)):
                await reply(watch.Looked(facts=(await self.parts.inspect(pid)).to_map()))
            case orders.Save() if self.parts.exist or self.moves.parent.agent:
                why = "it belongs to a job that is split over several guests, and a checkpoint must contain all of its processes"
                await reply(orders.Saved(ok=False, error=CannotMove(f"no checkpoint of {g.name} was taken", reasons=[why]).to_wire()))
            case orders.Move() as wanted:
                self.supervisor.configure(wanted)
                await self._move(wanted, reply)
            case orders.Save() as save:
                await self.supervisor.save_now(save, reply)
            case orders.Revive() as revive:
                await self.supervisor.revive(revive, reply)
            case orders.Lock(on=on):
                g.update(locked=on)
                await g.watchers.changed()
                await reply(orders.Locked())
            case orders.Alone():
                self.supervisor.drop_guard()
                await reply(orders.Locked())
            case watch.Look():
                g.tasks.spawn(keeper_link.look(self.keepers.current, reply))
            case orders.Node(name=name, state=state, boot=boot):
                if self.moves.on_node(name, state, boot):
                    self.supervisor.on_cell_destroyed(f"{name} was restarted")
            case _:
                await reply(watch.Failed(error=BadInput(f"unknown order {m.get('op')!r}").to_wire()))

    # -- messages from keepers -------------------------------------------------------------------------------------------------

    def _on_service(self, connection: socket.socket, hello: home.Hello) -> None:
        if hello.id is not None:
            self.supervisor.note_connection()
            self.guest.tasks.spawn(self.parts.connect(connection, hello.id))
        else:
            self.services.serve(self.resources.files, connection, hello)

    def _notify(self, notice: home.Notice) -> None:
        if notice.unreliable:
            self.guest.emit(notice.kind, "failed", error=notice.text)
        else:
            self.guest.emit(notice.kind, "warning", reason=notice.text)
        if notice.unreliable or notice.prints:
            self.exit_report.warn(notice.text, unreliable=notice.unreliable)

    def _on_connection_failed(self, why: str, has_lost_data: bool) -> None:
        self.guest.emit("connection", "failed", reason=why)
        self.exit_report.warn(why, unreliable=has_lost_data)

    def _on_keeper_closed(self, k: KeeperLink) -> None:
        self.children.on_keeper_closed(k.epoch)
        if k.epoch < self.guest.life.epoch:
            self.resources.network.drop(k.epoch)
        self.resources.network.left_behind.on_keeper_closed(k.epoch)

    async def _on_keeper_message(self, k: KeeperLink, m: wire.Map) -> None:
        g = self.guest
        if m.get("op") == departure.Hold.op:
            self.network.join(k.epoch + 1)
        elif m.get("op") in (home.Accepted.op, home.Stored.op, departure.Unhold.op):
            reserve.release()
            if m["op"] == departure.Unhold.op:
                g.post(lc.InputReleased(k.epoch))
        if self.parts.on_message(k, m) or await self.resources.answer(k, m) or await self.children.answer(k, m):
            return
        is_current = k.epoch == g.life.epoch
        match read(m, *home.NEWS, split.RelativeSignal):
            case split.RelativeSignal() as sent:
                await self.relatives.deliver(sent)
            case home.Ping(sent=sent, guest=clocks):
                k.note_clock(sent)
                self.resources.advance_clocks(clocks)
                exited = self.children.parent_death.exited_parent()
                with contextlib.suppress(OSError):  # the reader of this link reports its end
                    await k.send(home.Pong(cut_off=self.supervisor.cut_off, sent=sent, realtime=time.time_ns(), exited_parent=exited))
            case home.AskMayRun(sent=sent):
                if sent is not None:
                    k.note_clock(sent)
                if await self.moves.may_resume(is_restored=True):  # the copy has opened its files by now
                    await self.supervisor.grant_lease(k)
            case departure.Progress() | departure.Doubt() | departure.Moved() | home.Accepted() as report:
                self.moves.on_report(k, report)
            case home.Running() as running:
                await self._on_running(k, running)
            case home.Stored(uses=uses) as stored:
                if self.keepers.is_local(k):
                    g.update(uses=uses or g.row.uses)  # no other message covers its last second on the host
                    self.moves.on_arrival(k.epoch, [], stored=stored)
            case departure.Mark(number=number, pids=pids, temporary=temporary):
                self.children.on_checkpoint(number, pids or (), self.checkpoints.kept.numbers())
                g.tasks.spawn(self.checkpoints.mark(k, number, temporary))
            case departure.Saved() as saved:
                self.checkpoints.on_saved(saved)
            case home.Duplicated(what=what) if is_current:
                why = f"it has made {what} on {g.row.where}, and another program has created the same at home: the two are not shared"
                self._notify(home.Notice(kind="error", text=f"{why}; run it at home", unreliable=True))
            case home.Sync():
                self.resources.disks.request()
            case home.AskSynced():
                g.tasks.spawn(self.resources.disks.confirm(partial(self.keepers.send_to, k, home.Synced())))
            case home.IpcObjects() as report if is_current:
                for notice in self._ipc_claims.update(report):
                    self._notify(notice)
            case home.LockedDirectories() as locked if is_current:
                await self.resources.conflicts.on_locked_directories(locked, self.resources.files)  # before the guest's exit is read
            case home.AbstractNames(names=names):
                for notice in self.resources.names.update(k.epoch, names):
                    self._notify(notice)
            case home.Notice() as notice:
                self._notify(notice)
            case cell_network.Speaks():
                g.tasks.spawn(self.network.connect_on_demand(k))
            case cell_network.Bound(protocol=protocol, local=local, address=address) if is_current:  # else the next keeper is asked
                self.resources.network.answered(Question(protocol, local), address)
            case home.Stats() as stats:
                g.update(**{name: value for name, value in vars(stats).items() if name != "stands"})
                if is_current:
                    self.supervisor.on_host_stall(stats.stands)
                    self.resources.check_locks()
            case home.Memory() as memory:
                await self._on_memory_arrived(memory)
            case home.Shelved(on=on, state=state) if is_current:
                thawed = lc.Condition.STOPPED if state == "stopped" else lc.Condition.RUNNING
                g.post(lc.ConditionChanged(k.epoch, lc.Condition.FROZEN if on else thawed, by_freezer=True))
                await g.watchers.changed()
            case home.Stopped(sig=sig, serial=serial) if is_current:
                g.post(lc.ConditionChanged(k.epoch, lc.Condition.STOPPED))
                await self.signals.stop_deputy(sig, lambda: k.stops.is_current(serial))
                await self.moves.parent.tell(home.Stopped(sig=sig))
            case home.Continued(serial=serial):
                if k.stops.is_current(serial):
                    self.deputy.resume()
                g.post(lc.ConditionChanged(k.epoch, lc.Condition.RUNNING))
                await self.moves.parent.tell(home.Continued())
            case home.Lost(why=why) if is_current:
                self.supervisor.on_cell_destroyed(why)
            case home.RootExit(status=status) if is_current:
                self.supervisor.detect_shutdown(signal.SIGTERM)
                g.post(lc.RootExited(k.epoch, status))
            case home.Survivors() as survivors if is_current:
                self.root_exit.on_survivors(survivors)
            case home.Exit(status=status, positions=positions, unaware=unaware, aware=aware) if is_current:
                self.supervisor.detect_shutdown(signal.SIGTERM)  # a shutdown signals a guest at home directly, in its unit
                self.resources.names.close()
                self.resources.network.on_exit()
                self.externals.unaware, self.externals.aware = unaware or {}, aware or []
                g.post(lc.Exited(k.epoch, status, tuple(positions.items())))

    def _close_descriptors(self, pids_fds: list[list[int]]) -> None:
        """Close the deputy's copies of these [pid, fd] pairs; its standard error only after the warnings."""
        stderr = [self.deputy.pid, 2]
        self.deputy.close_descriptors(others := [pair for pair in pids_fds if list(pair) != stderr])
        if len(others) < len(pids_fds):
            self.guest.tasks.spawn(self.exit_report.close_stderr(lambda: self.deputy.close_descriptors([stderr])))

    async def _on_running(self, k: KeeperLink, m: home.Running) -> None:
        g = self.guest
        k.delivers_origins, k.rescans, k.keeps_datagrams = bool(m.origins), bool(m.rescans), bool(m.keeps_datagrams)
        k.confirms_signals = bool(m.confirms_signals)
        self.moves.on_running(k, m.proxied)
        k.prints = bool(m.prints)
        self.children.on_running(k.epoch)
        self.parts.on_running(k)
        if not m.orders_output:
            self.externals.warn_of_other_writers(m.proxied, f"{g.row.where} runs an older version")
        self.resources.names.update(k.epoch, [])
        self.conflicts.on_arrival(m)
        if why := m.no_network and (self.resources.network.why_not or m.no_network):
            self.network.network_failed(f"on {g.row.where} it has the host's network and localhost, not home's: {why}")
        if m.offers:
            others = self.resources.network.others
            g.tasks.supervise(partial(others.follow, self.resources.in_use, self.keepers.send, lambda: self.keepers.current is k))
        await self.supervisor.on_arrival(bool(m.saves))

    async def _on_memory_arrived(self, m: home.Memory) -> None:
        """Handle the report that the present host has all memory, or that the previous host has freed its copy."""
        g = self.guest
        g.update(arriving=0, waiting_for="", waiting_s=0.0)
        if m.faults is not None:
            figures = {"bytes": m.bytes, "faults": m.faults, "fault_p50_us": m.fault_p50_us or 0, "to": g.row.where}
            late = time.time() - g.row.since
            await g.event("memory", "arrived", reason=f"all of its memory is on {g.row.where}, {late:.2f} s after the move", **figures)
        await g.watchers.changed()

    # -- the deputy ------------------------------------------------------------------------------------------------------------

    def _on_deputy_signal(self, s: link.Signal) -> None:
        if self.children.parent_death.is_duplicate(s):
            return
        self.exit_report.interrupt(s.sig)
        if not self.signals.notify_terminal(s) and not self.supervisor.detect_shutdown(s.sig):
            if self.guest.life.root in (lc.Root.REAPED, lc.Root.DEFERRED):  # the other reports show whether it was for the root's group
                self.children.signal_clock.after_others(lambda: self._forward_signal(s))
            else:
                self._forward_signal(s)

    def _forward_signal(self, s: link.Signal) -> None:
        self.checkpoints.log_signal(to_message(s))
        self.signals.forward(s)

    def _on_deputy_death(self) -> None:
        self.exit_report.interrupt(signal.SIGKILL)
        self.supervisor.detect_shutdown(signal.SIGKILL)
        self.root_exit.on_deputy_death()
