"""``python -m mig.cell.keeper --conn N --request M``: the keeper of one cell, which the destination's omdiscd starts for each move.

The keeper restores the guest (:mod:`mig.cell.destination`) and then relays between it (:mod:`mig.cell.running`) and its home agent.
When the guest leaves, the keeper is the source of that move (:mod:`mig.cell.host_source`).
"""

from __future__ import annotations

import asyncio
import contextlib
import json
import logging
import os
import signal
import socket
import sys
import time
from collections.abc import Callable
from functools import partial

from mig import eventloop, faults, logs, paths, process_names, spawn, timeouts, wire
from mig.cell import agent_link, checkpoint, lease, wall_clock
from mig.cell.children.floods import FloodFilter
from mig.cell.host_source import HostSource
from mig.cell.inspection import look
from mig.cell.kept_cgroup import KeptCgroup
from mig.cell.resources import callers, mmap_conflict
from mig.cell.running import RunningKeeper
from mig.cell.split.splitter import Splitter
from mig.cell.stored import StoredKeeper
from mig.control_socket import Reply
from mig.deputy import short_writes
from mig.errors import CannotMove, MigError, MoveFailed
from mig.homefs.callers import HAS_CLOSED, UNLOCK_CLOSED
from mig.homefs.client import mount
from mig.kernel import oom, priority, procfs, reserve, tracepoints
from mig.kernel.cgroup import leave_unit
from mig.messages import cell_network, cell_queries, cell_setup, children, departure, home, keeper_orders, semaphores, split
from mig.messages.keeper_orders import End, Shelve, Shelved, Unshelve
from mig.messages.message import read
from mig.messages.migration import Failed, KeepersRequest
from mig.messages.units import Unit
from mig.messages.watch import Costs, Look, Looked
from mig.migration.errors import Changed, Connected
from mig.migration.journal import ABORTED
from mig.migration.machine import Outcome, Step
from mig.migration.peer import Destination
from mig.migration.runner import Runner, as_error
from mig.model import MoveResult, NodeInfo
from mig.network import cell as cells
from mig.os_errors import failure
from mig.pids.ranges import PidRange
from mig.standby import Standby, keeper_key
from mig.trust import links, relay_control

log = logging.getLogger(__name__)


class Keeper(RunningKeeper):
    """The process that owns one cell and supervises its guest until the guest exits or moves on."""

    def __init__(self, conn: socket.socket, request: KeepersRequest, node: NodeInfo) -> None:
        super().__init__(conn, request, node)
        self._source: HostSource | None = None  # of the present move, or the last one
        self._before, self._expects_sockets = "running", False
        self._splitter = Splitter(self, partial(agent_link.connect, self.home, request), self._split_obstacle)

    # -- the home agent --------------------------------------------------------------------------------------------------------

    async def _read_agent(self) -> None:
        floods = FloodFilter(self.agent.sock)
        try:
            while True:
                if floods.absorbs(m := await self.agent.receive()):
                    self._acknowledge(m.get("serial"), m.get("pid"), m["sig"])
                    continue
                try:
                    if self.prepared.files is not None and (paths := self.prepared.files.take_renamed()):
                        await callers.follow_renames(self.guest, paths)
                    await self._handle_agent_message(m)
                except Exception as e:  # home is still there, and its next order may be to end the guest
                    log.exception("handling the home agent's message %s failed", m.get("op"))
                    self._report_error(e)
        except (EOFError, OSError) as e:
            if self.over.is_set() or self.holding or self._has_exited:
                self.over.set()
                return
            # without its home agent the guest has no files, terminal or exit status any more
            log.error("the home agent is gone (%s): killing the guest", e or type(e).__name__)
            await self.watchers.event(
                t=time.time(), kind="lost", pid=self.facts.pid, comm=self.facts.comm, home=self.home.name, outcome="lost",
                reason=f"the home agent on {self.home.name} is gone; its guest was ended",
            )  # fmt: skip
            self.over.set()

    async def _prepare_signal(self) -> None:
        await reserve.wait_for_descriptors(timeouts.DEPUTY())  # its delivery reads /proc
        await self.guest.wait_until_resumed()

    def _forward(self, pid: int, sig: int, sender: int, deliver: Callable[[], None]) -> None:
        sender = sender if self._moving is None else 0  # the guest may be gone before a signal that is held back is due
        once = partial(self._direct_signals.forward, partial(self.children.find, pid), sig, sender, deliver)
        self._home_cgroups.sentinel.forward(pid, sig, sender, once)

    def _acknowledge(self, serial: int | None, child: int | None, sig: int = 0) -> None:
        """Name ``serial`` in our reports, once the signals that are held back have been delivered or dropped."""

        def note(serial: int) -> None:
            self.children.note_serial(serial)
            if child is not None:
                self.children.repeat(child)
            elif sig == signal.SIGCONT and self._stop_signal and procfs.state(self.guest.pid) == "T":  # dropped as a duplicate
                self._tasks.spawn(self.tell_agent(home.Stopped(sig=self._stop_signal, serial=serial)))

        if serial is not None:
            self._after_signals(partial(note, serial))

    def _after_signals(self, call: Callable[[], object]) -> None:
        self._direct_signals.forward(lambda: None, 0, 0, call)

    async def _handle_agent_message(self, m: wire.Map) -> None:
        about_parts = split.AskPart, split.CancelSplit, split.Relatives, split.RunningParts
        match read(m, *home.FROM_AGENT, *about_parts, *children.FROM_AGENT, *semaphores.FROM_AGENT):
            case semaphores.Exchanged() | semaphores.Woken() | semaphores.PipesChanged() as news:
                self.semaphores.on_message(news)
            case home.Signal(sig=sig, group=group, sender=sender, origin=origin, at=at, serial=serial, more=more):
                await self._prepare_signal()
                self.guest.note_signal(at, more=bool(more))
                self._forward(self.facts.pid, sig, sender, lambda: self._signal(sig, sender, origin, group=group))
                self._acknowledge(serial, None, sig)
            case home.ConfirmSignals(serial=request):
                self._after_signals(partial(self._confirmations.confirm, request))
            case home.NoMoreSignals():
                self._after_signals(self.guest.held_pipes.release)
            case home.Print() as warnings:
                self._tasks.spawn(self._print(warnings))
            case home.Successor() as successor:
                self._take_successor(successor)
            case children.ChildSignal(pid=pid, sig=sig, sender=sender, origin=origin) as sent:
                await self._prepare_signal()
                self.guest.note_signal(sent.at, more=bool(sent.more))
                if sent.parent_death and (wanted := self.tracers.parent_death) and not (sig := wanted.latest(self.guest, sig)):
                    log.info("the parent-death signal was cancelled")
                elif self._survivors is None or self._survivors.accept_direct(pid, sig, sender):
                    self._forward(pid, sig, sender, lambda: self.children.signal_child(pid, sig, sender, origin))
                self._acknowledge(sent.serial, pid)
            case children.Covered(pids=pids):
                self.children.covered = set(pids)
                self.pid_barrier.on_covered()
            case children.Rescan(pid=pid, serial=serial):
                self.children.repeat(pid)
                self._acknowledge(serial, pid)
                if pid not in self.children.covered:
                    self._tasks.spawn(self.children.report({pid}))
            case children.Pids() as pid_range:
                if pid_range.first:
                    self.tracers.add_own(offered := PidRange(pid_range.first, pid_range.last))
                    self.pid_barrier.add_range(offered)
                self.children.take_range(pid_range)
            case home.Kill(writes_back=True) if self.mode == "remote" and not self.holding:
                self.guest.kill_all()
                self.network.interrupt_drain()  # its root may have exited already
            case home.Kill():
                self.over.set()
            case cell_setup.Elsewhere():
                if self._source is not None:
                    self._source.hear_of_copy()
            case home.MayRun() as permission:
                self._lease.renew(permission)
            case Unit(limits=limits, frozen=frozen):
                self._lease.paused = frozen
                if self.host_cgroups is not None:
                    self.host_cgroups.limits = limits
            case home.Pong() as pong:
                self._pong = time.monotonic(), pong
                self._tasks.spawn(self._report_skew(wall_clock.skew(pong.realtime, pong.sent, lease.clock)))
                self._check_parent(pong.exited_parent)
            case children.ParentExited(pid=pid):
                self._check_parent(pid)
            case home.Foreground(on=on):
                await self.prepared.cell.set_foreground(on)
            case departure.Move() as order:
                self._tasks.spawn(self._answered(order, self._move(order) if order.part is None else self._split(order)))
            case split.AskPart() as question:
                self._tasks.spawn(self._splitter.describe(question))
            case split.Relatives() as relatives:
                self.tracers.add_relatives(relatives.groups)
                self.relatives.update(relatives)
            case split.RunningParts(pids=pids) if self.proxies.order is not None:
                self.proxies.order.killed_parts.update(pids, self.children.find)
            case split.CancelSplit():
                if self._moving is not None:
                    self._moving.cancel("its agent has exited")
            case departure.Save() as order:
                self._tasks.spawn(self._answered(order, self._save(order)))
            case home.Look():
                self._tasks.spawn(self._send_facts())
            case cell_queries.Offer() as offer:
                self._tasks.spawn(self.services.offer(offer, self.tell_agent))
            case cell_queries.Mapped() | cell_queries.StandStill() as question:
                self._tasks.spawn(mmap_conflict.answer(self.guest, question, self.tell_agent, self.tracers.opens, lambda: self.held))
            case cell_queries.Caller() as caller if caller.what in (HAS_CLOSED, UNLOCK_CLOSED):
                self._tasks.spawn(self._answer_closed(caller))
            case cell_queries.Caller() as caller:
                self._tasks.spawn(callers.answer(self.guest, caller, self.tell_agent, self.tracers))
            case cell_queries.Dying(id=number):
                self._tasks.spawn(self.tell_agent(cell_queries.Answer(id=number, on=self.prepared.cell.is_dying())))
            case cell_network.Network(network=lent):
                self.network.change(lent)
            case cell_network.Datagram(packet=packet):
                self.network.deliver(packet)
            case cell_network.InUse(taken=taken):
                self.tracers.denied_ipc.follow(taken)
                for what in self.ipc.have(taken):
                    self._tasks.spawn(self.tell_agent(home.Duplicated(what=what)))
                self.services.follow(self.network.placeholders, taken)
            case cell_network.AskBound(protocol=protocol, local=local):
                address = self.network.who_has(protocol, local)
                await self.tell_agent(cell_network.Bound(protocol=protocol, local=local, address=address))

    async def _answer_closed(self, m: cell_queries.Caller) -> None:
        """Answer a query of :mod:`mig.agent.resources.closed_locks`. A guest that is moving or being killed keeps its locks."""

        def is_running() -> bool:
            return self._moving is None and not (self.held or self.holding or self.over.is_set() or self.prepared.cell.is_dying())

        on = False
        with contextlib.suppress(OSError):  # the guest has exited, or home's files are gone
            if self.positions is not None and is_running():
                on = await asyncio.to_thread(self.positions.is_closed, m.ino, self.guest.pids, is_deleted=not m.size) and is_running()
                if on and m.what == UNLOCK_CLOSED:
                    await asyncio.to_thread(self.positions.unlock, m.ino)
        await self.tell_agent(cell_queries.Answer(id=m.id, on=on))

    async def _order(self, m: wire.Map, reply: Reply) -> None:
        """Handle a request from this node's omdiscd: freeze, resume, kill or inspect the guest."""
        match read(m, *keeper_orders.ORDERS):
            case Shelve() | Unshelve() as order:
                await self._set_frozen(isinstance(order, Shelve))
                await reply(Shelved(on=self._frozen))
            case End(why=str(why)):
                await self._report_lost(why)
            case End():
                log.warning("the guard of %s has taken the guest over: killing this copy", self.home.name)
                self.over.set()
            case Look():
                await reply(Looked(facts=(await look(self)).to_map()))
            case _:
                await super()._order(m, reply)

    def refreeze_if_needed(self) -> None:
        """Freeze the guest again after a rollback has thawed it, if omdiscd wants it frozen or its lease has expired."""
        if self._frozen:
            self.prepared.cell.guest_cgroup.begin_to_freeze()
        self._lease.enforce()

    async def _freeze(self) -> None:
        try:
            await short_writes.freeze(self.prepared.cell.guest_cgroup)
        except short_writes.CutShort as e:
            who = {"pid": self.row.pid, "comm": self.facts.comm, "home": self.home.name}
            await self.watchers.event(t=time.time(), kind="freeze", outcome="failed", reason=e.message, **who)

    async def _set_frozen(self, on: bool) -> None:
        """Freeze the guest in place, or resume it. Waits for a checkpoint to finish, and does nothing during a move."""
        while self.held and self._moving is None and not (self.holding or self.over.is_set()):
            await asyncio.sleep(0.01)
        if self._moving is not None or self.holding or self.over.is_set() or on == self._frozen:
            return
        group = self.prepared.cell.guest_cgroup
        if on:
            await self._freeze()
            self._before = self.row.state
        elif not self.tracers.opens.forbid_thaw:
            group.thaw()
        self._frozen = on
        await self._report_frozen()
        if on and self.memory.done:
            await asyncio.to_thread(self.guest.page_out)

    async def _report_frozen(self) -> None:
        self.row.state = "frozen" if self._frozen else self._before
        await self.watchers.changed()
        await self.tell_agent(home.Shelved(on=self._frozen, state=self.row.state))

    # -- moving on -------------------------------------------------------------------------------------------------------------

    async def _send_facts(self) -> None:
        """Inspect the guest and send its current facts to the agent."""
        await self.tell_agent(home.Looked(facts=(await look(self)).to_map()))

    def _prepare_dump(self, order: departure.Move | departure.Save) -> None:
        if self._splitter.inspections:
            what = f"{self.facts.comm} ({self.facts.pid}) is still being inspected for a split"
            raise MoveFailed(f"{what}, and keeps running on {self.node.name}", hint="try again")
        super()._prepare_dump(order)

    async def _save(self, order: departure.Save) -> None:
        """Take the checkpoint that the agent requests, once all of the guest's memory has arrived."""
        self.row.is_checkpointed = self.row.is_saving = True
        try:
            await self.watchers.changed()
            if not await self.memory.wait(timeouts.SAVED() / 2):
                why = f"its memory has not all arrived on {self.node.name} yet"
                error = MoveFailed(f"no checkpoint of {self.facts.comm} ({self.facts.pid}) was taken: {why}")
                await self.tell_agent(departure.Saved(number=order.number, error=error.to_wire()))
                return
            await self._ping()
            await self.send_warnings()  # the checkpoint keeps them
            self._prepare_dump(order)
            await self.tell_agent(await checkpoint.take(self, order))
            self._check_parent()
        finally:
            self.row.is_saving = False

    async def _move(self, order: departure.Move) -> None:
        """Move the guest to the node that the agent names, with this keeper as the source."""
        to, timeout = order.to, order.timeout
        timeouts.adopt_peer_factor(to.patience)
        what = f"{self.facts.comm} ({self.facts.pid}) could not be moved to {to.name}"
        if self._moving is not None:
            await self._not_moved(CannotMove(f"{what}: it is already being moved"))
            return
        if not self.memory.done:  # post-copy serves pages from one node only
            self._progress("its memory is still arriving")
            if not await self.memory.wait(timeout):
                await self._not_moved(MoveFailed(f"{what}: its memory has not all arrived here yet; still running on {self.node.name}"))
                return
        began = time.monotonic()
        await self._ping()  # the next cell's clocks must not be behind these
        self.row.state = "moving"
        await self.watchers.changed()  # omdiscd gives it the CPU that the move takes, also where the host is busy
        self._prepare_dump(order)
        source = self._source = HostSource(self, Destination(to), order.request, order.memory)
        source.expects_sockets = self._expects_sockets
        runner = self._moving = Runner(source, list(Step), progress=self._progress, doubt=self._doubt)
        self._departure = runner.machine
        try:
            result = await runner.run(timeout, stretch=order.stretch)
        finally:
            self._moving = None
        self._expects_sockets = isinstance(result.cause, Connected)
        self.committed = result.outcome is Outcome.ARRIVED
        await self.send_warnings()
        await self.relatives.flush()
        await source.settled(result.outcome)
        await self.send_warnings()
        if result.outcome is not Outcome.ARRIVED:
            await source.close()
            self.row.state = "running"
            if self._frozen:  # the roll-back may have thawed it
                await self._freeze()
                await self._report_frozen()
            await self.watchers.changed()
            await self._not_moved(as_error(result, what, self.node.name), is_transient=isinstance(result.cause, Changed))
            return
        moved: MoveResult = {**result.times(), **source.moved()}
        log.info("moved on to %s: %s", to.name, moved)
        await self.tell_agent(departure.Moved(ok=True, result=moved))
        if not source.store:
            total = round((time.monotonic() - began) * 1e3, 1)
            await self.watchers.tell(Costs.from_map({"total_ms": total, "rss": self.row.rss, **moved}))
        await self._serve_memory(source)
        self.over.set()

    async def _split_obstacle(self) -> str:
        if self.facts.semaphores:
            return "its guest shares semaphores with processes at home"
        if not self.memory.done and not await self.memory.wait(timeouts.AGENT() / 2):
            return "the memory of its guest is still arriving"
        return next((f"its guest has made {what}, which no other cell can use" for what in self.ipc.created()), "")

    async def _split(self, order: departure.Move) -> None:
        """Split a child off the guest, and move it to the node that the agent names."""
        await self._ping()  # the part's clocks must not be behind these
        before, self.row.state = self.row.state, "moving"
        await self.watchers.changed()
        try:
            outcome = await self._splitter.split(order, self._progress, self._doubt, partial(setattr, self, "_moving"))
        finally:
            self._moving = None
            if self.row.state in ("moving", "in-doubt"):
                self.row.state = before
        await self.watchers.changed()
        await self.tell_agent(outcome)

    async def _serve_memory(self, source: HostSource) -> None:
        """After a move, serve pages from the frozen original until the next host has all memory."""
        self.holding = True
        self.row.state = "holding"
        if source.finishes:
            self.network.deafen(False)
        self.proxies.close()
        self.pid_barrier.close()
        try:
            moved = await source.carrier.serve()
            await self.tell_agent(home.Memory(bytes=source.bytes + moved.bytes))
        except MigError as e:
            log.error("%s", e.message)
        if source.finishes:
            # the closed connections finish sending from the otherwise empty cell
            await asyncio.to_thread(source.group.kill)
            await self.network.finish(self.tell_agent)
        await source.close()


def _serve(
    given: dict[str, str], parked: mount.FuseMount | None, kept: KeptCgroup | None, standby: Standby
) -> tuple[str, mount.FuseMount | None, KeptCgroup | None]:
    """Be the keeper of one guest. Return the key of the guests that may follow, and their mount and cgroup. Raises :class:`MigError`."""
    with os.fdopen(int(given["--request"]), "rb") as f:
        f.seek(0)
        request = KeepersRequest.from_map(wire.loads(f.read()))
    logs.to_stderr(who=f"keeper {request.facts.pid}")
    logs.about(request.mid)
    timeouts.adopt_peer_factor(request.patience)
    conn = socket.socket(fileno=int(given["--conn"]))
    conn.set_inheritable(False)
    relay_control.start()  # before the mount namespace of our own, which it would keep alive
    node = NodeInfo.from_map(json.loads(os.environ["MIG_NODE"]))
    if request.store:
        eventloop.run(StoredKeeper(conn, request, node).serve())
        return "", None, None
    keeper = Keeper(conn, request, node)
    try:
        keeper.prepare(parked, kept)
    except Exception as e:
        log.exception("the cell could not be prepared")
        error = e if isinstance(e, MigError) else failure("it could not prepare a cell", e)
        keeper.journal.conclude(ABORTED)
        conn.setblocking(True)
        with contextlib.suppress(OSError):
            wire.send(conn, **Failed(error=error.to_wire()).to_map())
        keeper.close()
        sys.exit(error.exit_code)
    if parked is None:
        standby.announce(keeper.mount_id)
    eventloop.run(keeper.serve())
    if keeper.parked is not None:
        keeper.network.destroy()  # first: the agent keeps only the connections that come after the deputy's exit
        agent_link.connect_ahead(keeper.home, request, 1 + len(request.facts.externals))
        cells.make_spare(request.network)
    return keeper_key(request, keeper.mount_id), keeper.parked, keeper.kept


def main() -> None:
    """Run a keeper from the prepare request until its guest exits or moves on, and then for each guest that omdiscd hands over."""
    given: dict[str, str] | None = spawn.options()
    assert given is not None
    faults.enabled = os.environ.get("MIG_FAULTS") == "1"
    leave_unit()
    oom.protect()
    priority.ordinary()
    paths.make_run_dirs()
    signal.signal(signal.SIGPIPE, signal.SIG_IGN)
    standby, parked, kept = Standby(given, "--conn", "--request"), None, None
    if standby.is_offered:
        tracepoints.keep_registered()
    while given is not None:
        key, parked, kept = _serve(given, parked, kept, standby)
        if parked is None:
            return
        links.retain(parked.links)
        fds = parked.descriptors() | links.descriptors() | tracepoints.descriptors() | cells.spare_descriptors()
        given = standby.wait(key, fds=fds, children=(relay_control.pid(),), threads=("notifications",), until=[parked.down])
    if kept is not None:
        kept.remove()
    if parked is not None:
        parked.close()


if __name__ == "__main__":
    process_names.run_main(main)
