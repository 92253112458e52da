"""The agent's side of a move.  In the first move the agent is the source; in later ones the keeper is, and the agent holds input."""

from __future__ import annotations

import asyncio
import contextlib
import dataclasses
import logging
import math
import socket
import time
from functools import partial

from mig import losses, timeouts
from mig.agent import cgroups
from mig.agent.children.children import Children
from mig.agent.deputy_handle import DeputyHandle
from mig.agent.guest import HomeGuest
from mig.agent.keeper_link import KeeperLink
from mig.agent.keepers import Keepers
from mig.agent.lifecycle import AnswerMove, Arrived, CellLost, HostReported, Move, MoveAdvanced, OrderAnswered, Root
from mig.agent.move import exec_source
from mig.agent.move.exec_source import ExecSource
from mig.agent.move.home_source import PLAN, HomeContext, HomeSource
from mig.agent.move.hop_watch import HopWatch
from mig.agent.move.order import MoveOrder
from mig.agent.recovery.checkpoints import Checkpoints
from mig.agent.resources.fileserver_link import WHO_KILLED
from mig.agent.resources.home_request import RequestBuilder
from mig.agent.resources.network_link import NetworkLink
from mig.agent.resources.resources import Resources
from mig.agent.split.parent import ParentLink
from mig.agent.split.relatives import Relatives
from mig.agent.stall_reason import Cause
from mig.control_socket import Reply
from mig.criu.log import CriuKilled
from mig.deputy import orphan
from mig.deputy.convert import Deputy
from mig.errors import BadInput, CannotMove, MigError, MoveFailed
from mig.homefs.locks.killed_cell import describe_freed_locks
from mig.kernel import libc, pidfd, procfs, reserve
from mig.messages import cell_setup, departure, file_server, home, orders, split
from mig.messages.children import ChildSignal
from mig.migration import replaced_files
from mig.migration.errors import Changed, Connected
from mig.migration.machine import Outcome
from mig.migration.peer import Destination
from mig.migration.runner import Runner, as_error, describe
from mig.model import MoveResult, NodeInfo, ProcessFacts
from mig.os_errors import failure

log = logging.getLogger(__name__)

TRIES = 3
"""Attempts to move a process that changes what it shares between its inspection and the freeze; more would be a livelock."""
_RECHECK_S = 1.0
"""Seconds for which a restored guest waits while the files that it has read are checked again."""
_ARRIVAL_S = 10.0
"""Seconds after which a move is in doubt if its source has reported success and the new keeper has not."""


class MoveCoordinator:
    """Carries out move orders, one at a time, and switches home's channels to each cell in which the guest arrives."""

    def __init__(
        self, guest: HomeGuest, keepers: Keepers, deputy: DeputyHandle, resources: Resources, network: NetworkLink,
        requests: RequestBuilder, checkpoints: Checkpoints, children: Children, relatives: Relatives,
    ) -> None:  # fmt: skip
        self._guest, self._keepers, self._deputy, self._resources = guest, keepers, deputy, resources
        self._network, self._requests, self._checkpoints, self._children = network, requests, checkpoints, children
        self.order: MoveOrder | None = None
        """The move in progress, or the last one."""
        self.first_host: NodeInfo | None = None
        """The node to which the guest has gone from home."""
        self.parent, self._relatives = ParentLink(), relatives
        self._hop: HopWatch | None = None
        self._has_stored_locks = False  # whether the file server holds locks for a guest that is stored
        self._source: HomeSource | ExecSource | None = None  # of the first move, until it has served all memory
        self._serving: asyncio.Future[None] | None = None
        self._has_run = asyncio.Event()
        self._host_boots: set[str] = set()  # boot ids of the host that do not mean that it has rebooted under the guest

    async def move(self, wanted: orders.Move, reply: Reply) -> None:
        """Carry out an order, and answer it."""
        g = self._guest
        if g.life.root is Root.EXITING:
            with contextlib.suppress(TimeoutError):  # the root's last output waits for its reader
                await asyncio.wait_for(g.until(lambda life: life.root is not Root.EXITING), timeouts.LOCAL())
        order = MoveOrder(wanted, reply, g.pid, g.row.comm, g.row.where, g.tasks)
        started, was_stored = time.monotonic(), g.life.is_stored
        if g.life.is_busy:
            await order.answer(CannotMove(f"{g.name} is already being moved", hint="wait for the current move to finish"), {})
            return
        error: MigError | None = None
        result: MoveResult = {}
        self.order = order
        if g.row.where == g.node.name and not was_stored:
            g.forgoes_devices = not wanted.auto
        g.post(MoveAdvanced(Move.RUNNING))
        try:
            if not g.life.epoch and wanted.parent is None:
                g.tree_lock.acquire(g.pid, is_held=order.held is not None)
            if wanted.kind != "store" and g.node.name in (g.row.where, order.to.name):
                cgroups.check_thawed(g.pid, f"{g.name} cannot be moved")
            first = self._leave_parent if wanted.parent is not None else self._leave_home if g.starter is None else self._start
            result = await (self._move_on(order) if g.life.epoch else first(order))
        except MigError as e:
            error = e
        except Exception as e:
            log.exception("the move failed")
            error = failure(f"{g.node.name} could not move {g.name}", e, "mosps shows where it is")
        finally:
            for loss in losses.take(g.node.name) if g.life.epoch else ():  # before the end of the move lets the guest's exit be reported
                self._resources.conflicts.notify(home.Notice(kind="error", text=loss, unreliable=True))
            if not g.life.epoch:
                g.tree_lock.release()
            order.is_finished = True  # a later split counts as a move too, but has no order here
            g.post(MoveAdvanced(Move.NONE))
        result |= {"pid": g.pid, "from": order.here, "to": order.to.name, "total_ms": round((time.monotonic() - started) * 1e3, 1)}
        if was_stored:
            result["was"] = "stored"
            g.stalls.set(Cause.PLACE, "; ".join([error.message, *error.reasons]) if error is not None and g.life.is_stored else "")
        outcome = ("stored" if g.life.is_stored else "arrived") if error is None else error.code
        failed = {} if error is None else {"error": error.message, "reasons": error.reasons, "step": order.step}
        await g.watchers.changed()
        await g.event("move", outcome, reason=wanted.reason, mid=order.mid, **failed, **result)
        await order.answer(error, result)
        g.post(OrderAnswered())

    async def close(self) -> None:
        self.parent.close()
        self._guest.tree_lock.release()
        if self._source is not None:
            await self._source.close()

    # -- the first move --------------------------------------------------------------------------------------------------------

    async def _leave_home(self, order: MoveOrder) -> MoveResult:
        g, to, listener = self._guest, order.to, self._keepers.listener
        if order.wanted.kind != "remote" and not self._requests.is_checkpointed:
            raise BadInput(f"{g.name} is at home already; nothing was done")
        what = f"{g.name} could not be moved to {to.name}"
        expects_sockets = False
        for attempt in range(TRIES):
            listener.expect(1, to.id, order.begin(g.new_move_id()))
            ours = HomeContext(g.pid, g.node, self._resources, listener, bool(order.wanted.by_hand))
            if not attempt:  # a retry needs a new inspection, and cannot set the mark of checkpoint 0 again
                ours = dataclasses.replace(ours, inspection=g.inspection, on_restored=self._checkpoints.save_start)
            request = partial(self._requests.build, 1, order.wanted.kind, order.wanted.hold_s)
            source = self._source = HomeSource(ours, g.facts, Destination(to), order.mid, request, held=order.held, memory=order.memory)
            source.expects_sockets = expects_sockets
            runner = Runner(source, list(PLAN), progress=order.progress, doubt=self.on_doubt)
            result = await runner.run(order.wanted.timeout, stretch=order.wanted.stretch)
            g.set_facts(source.facts)
            if result.outcome is Outcome.ARRIVED:
                break
            self._checkpoints.drop_start()
            await source.settled(result.outcome)
            await source.close()
            if not pidfd.still(g.who) or procfs.state(g.pid) in (None, "Z"):
                why = [result.error] if isinstance(result.cause, CriuKilled) else []
                if order.held is not None:  # a short job has run to its end since the rollback
                    why = getattr(result.cause, "reasons", None) or [result.error]
                raise MoveFailed(f"{g.name} ended while it was being moved to {to.name}; nothing runs there", reasons=why)
            if not isinstance(result.cause, (Changed, ProcessLookupError)) or attempt == TRIES - 1:
                raise as_error(result, what, g.node.name)
            expects_sockets |= isinstance(result.cause, Connected)
        await self._settle(source, order)
        times = result.times()
        log.info("moved to %s: %s", to.name, times)
        return {**times, **source.moved()}

    async def _start(self, order: MoveOrder) -> MoveResult:
        """Have the destination execute the program for which ``mosrun`` waits, and make that process the deputy."""
        g, to, listener = self._guest, order.to, self._keepers.listener
        assert g.starter is not None
        listener.expect(1, to.id, order.begin(g.new_move_id()))
        ours, request = HomeContext(g.pid, g.node, self._resources, listener), partial(self._requests.build, 1, order.wanted.kind)
        source = self._source = ExecSource(ours, g.facts, Destination(to), order.mid, request, g.starter, self._children.reserve_ahead)
        g.set_facts(source.facts)
        runner = Runner(source, exec_source.PLAN, progress=order.progress, doubt=self.on_doubt)
        result = await runner.run(order.wanted.timeout)
        if result.outcome is Outcome.ARRIVED:
            self._begin_stay(order, source.facts)
            self._deputy.replace_starter(g.starter)
            g.tasks.spawn(self._unlock_when_converted())
        await source.settled(result.outcome)
        await source.close()
        if result.outcome is not Outcome.ARRIVED:
            raise as_error(result, f"{g.name} could not be started on {to.name}", g.node.name, left="waiting")
        return {**result.times(), **source.moved()}

    async def _unlock_when_converted(self) -> None:
        delay = 0.005
        while self._deputy.link is not None and not orphan.is_deputy(self._guest.pid):  # for long only if it is stopped
            await asyncio.sleep(delay := min(2 * delay, 1.0))
        self._guest.tree_lock.release()

    def _defer_eof(self) -> None:
        """Keep the end of the input behind the signals that the original has got since its dump, which only the deputy can report."""

        async def has_settled() -> None:
            await self._guest.until(lambda life: not life.is_moving)
            await self._has_run.wait()  # that report says whether the keeper confirms signals

        self._guest.tasks.spawn(self._resources.externals.defer_eof(has_settled))

    def _begin_stay(self, order: MoveOrder, facts: ProcessFacts) -> None:
        """After the commit of the first move, attach the cell's channels."""
        g = self._guest
        g.post(MoveAdvanced(Move.SETTLING))
        g.update(nmigs=1)
        self.first_host = order.to
        self._set_host(order.to, order.boots)
        self.on_arrival(1, [e.id for e in facts.externals])

    async def _settle(self, source: HomeSource, order: MoveOrder) -> None:
        """After the commit, convert the original into the deputy."""
        g = self._guest
        self._begin_stay(order, source.facts)
        await g.watchers.changed()
        for notice in await source.last_search.notices():
            self._resources.conflicts.notify(notice)
        await self._deputy.convert(source)
        g.update(holder=self._deputy.holder)
        # Only now: until the original is dealt with, the journal lets a dead agent's move be recovered.
        await source.settled(Outcome.ARRIVED)
        self._serving = g.tasks.spawn(self._serve_memory(source))
        await self._children.wait_until_shown()

    async def wait_until_served(self) -> None:
        """Wait until the guest needs none of the original's memory any more."""
        if self._serving is not None:
            await asyncio.wait([self._serving])

    async def _serve_memory(self, source: HomeSource) -> None:
        """Serve the original's memory until the guest has all of it, then free it.  A full dump leaves nothing to serve."""
        try:
            moved = await source.carrier.serve()
            self._guest.update(arriving=0)
            log.info("all memory has arrived: %d bytes", source.bytes + moved.bytes)
        except MigError as e:
            log.error("the memory of the original is lost: %s", e.message)  # the keeper kills the guest and reports why
        with self._guest.reporting_errors():
            await self._deputy.release_memory()
        self._guest.update(holder=0)
        self._guest.tree_lock.release()
        self._source = None
        await source.close()
        await self._guest.watchers.changed()

    # -- a split ---------------------------------------------------------------------------------------------------------------

    async def _leave_parent(self, order: MoveOrder) -> MoveResult:
        """Have the process split off the guest whose child it is (:mod:`mig.agent.split`), and take over its deputy."""
        g, wanted = self._guest, order.wanted
        offer = await self.parent.open(wanted.parent or 0, g.pid)
        with socket.socket(fileno=libc.pidfd_getfd(self.parent.agent, offer.link)) as link:
            order.set_source(offer.where)
            g.update(where=offer.where)
            g.set_facts(dataclasses.replace(offer.facts, start=g.who.start))
            self._relatives.start(offer.relatives)
            self._children.parent_death.follow(self.parent)
            await self._resources.open(g.facts, g.node.addr, is_part=True)
            self._keepers.listener.expect(1, order.to.id, order.begin(g.new_move_id()))
            request = self._requests.build(1, wanted.kind, wanted.hold_s)
            move = departure.Move(to=order.to, request=request, timeout=wanted.timeout, stretch=wanted.stretch, memory=order.memory)
            await self._children.gap.watch([pid for pid in g.facts.tree if pid != g.pid], None)
            answer = await self.parent.move(move, self._on_parent_report, partial(self._resources.expire_names, heard=True))
            if answer is None:  # the source is lost, so only the destination knows the outcome
                with contextlib.suppress(TimeoutError):
                    await asyncio.wait_for(g.until(lambda life: bool(life.epoch) or 1 not in life.keepers), timeouts.GO())
                if not g.life.epoch:
                    raise MigError(f"{g.name} has ended with its guest on {offer.where}")
            elif not answer.ok:
                self._children.gap.close()
                raise MigError.from_wire(answer.error)
            self._children.gap.begin(time.monotonic_ns())  # an agent of an older version does not tell
            self._deputy.before_exit = lambda status, others: self.parent.tell(split.Ended(status=status, has_survivors=others))
            self._deputy.adopt(Deputy(g.pid, link.dup(), -1))
        g.tasks.spawn(self.parent.listen(self._children.signal_group))
        await self._resources.settle_names(back=False, done=True)
        await self._await_arrival(1, order.to.name)
        g.update(nmigs=1)
        await self._children.wait_until_shown()
        return answer.result or {} if answer is not None else {}

    def _on_parent_report(self, m: departure.Progress | departure.Doubt | ChildSignal | split.GivenAway) -> None:
        if isinstance(m, ChildSignal):
            self._children.forward(m)
        elif isinstance(m, split.GivenAway):
            self._children.gap.begin(m.since_ns)
        elif isinstance(m, departure.Doubt):
            self.on_doubt(m.error)
        elif self.order is not None:
            self.order.progress(m.step)

    # -- later moves -----------------------------------------------------------------------------------------------------------

    async def _move_on(self, order: MoveOrder) -> MoveResult:
        """Have the present keeper move the guest, and retry if the guest changes meanwhile."""
        for _ in range(TRIES):
            answer = await self._hop_once(order)
            if answer.ok:
                return answer.result or {}
            if not answer.is_transient or order.answered:
                break
        raise MigError.from_wire(answer.error)

    async def _hop_once(self, order: MoveOrder) -> departure.Moved:
        """Make one attempt, and return the source's report once the guest has arrived or the move is rolled back."""
        g, k, wanted = self._guest, self._keepers.current, order.wanted
        if g.life.is_over:
            raise MoveFailed(f"{g.name} ended on {g.row.where} before it was moved")
        if k is None:
            raise MigError(f"{g.row.where}, where {g.name} runs, has no connection to this node")
        epoch, to = k.epoch + 1, order.to
        hop = self._hop = HopWatch(k, order)  # from now on the guest's loss is an answer
        reserve.hold_back()
        try:
            if wanted.kind == "home":
                self._resources.externals.guard_inputs()
            if not await self.may_resume():
                raise MoveFailed(f"{g.name} was not resumed: a file that it uses has changed")
            if self._resources.files.has_exited:  # a guest that is stored or at home does not use it, so its death went unnoticed
                await self._replace_file_server()
            if not hop.is_answered:
                self._keepers.listener.expect(epoch, to.id, order.begin(g.new_move_id()))
                request = self._requests.build(epoch, wanted.kind, wanted.hold_s)
                await k.send(departure.Move(to=to, request=request, timeout=wanted.timeout, stretch=wanted.stretch, memory=order.memory))
            answer = await hop.wait(lambda: g.life)
        except OSError as e:
            raise MigError(f"the connection to {g.row.where} broke: {e}") from e
        finally:
            self._hop = None
            reserve.release()
        if not answer.ok:
            self._keepers.listener.drop(epoch)
            self._resources.network.drop(epoch)
        elif hop.unconfirmed is not None and answer.result is None:
            await self._report_replaced(hop.unconfirmed, order)
        await self._resources.settle_names(back=not answer.ok, done=True)
        if answer.ok:
            await self._await_arrival(epoch, to.name)
            g.update(nmigs=g.row.nmigs + 1)
            self._set_host(to, order.boots)
        return answer

    async def _replace_file_server(self) -> None:
        """Replace a killed file server before a move. Raises :class:`MigError` if the guest cannot continue without its undo log."""
        g, why = self._guest, "its file server was killed"
        if self._resources.files.has_undo_log:
            restarts = g.can_restart
            g.post(CellLost(why))
            if restarts:
                hint = "repeat the move once mosps shows that it runs"
                raise MoveFailed(f"{g.name} was not moved: {why}; it is restarted from its last checkpoint", hint=hint)
            raise MigError(f"{g.name} is lost: {why}, and it has no checkpoint", hint=f"start it again; {WHO_KILLED}")
        if self._has_stored_locks:
            self._has_stored_locks = False
            text = describe_freed_locks(f"{why} while it was stored")
            self._resources.conflicts.notify(home.Notice(kind="error", text=text, prints=True))
        await self._resources.restart_file_server()

    async def _report_replaced(self, known: list[str], order: MoveOrder) -> None:
        """Report the open files, other than ``known``, that were replaced during a move whose source can no longer do that.

        The guest's exit waits for the end of the move, and so for this.
        """
        why = f"{order.here} stopped responding"  # no name proves nothing: the old file is known only while the source has its mount
        try:
            names = set((await self._resources.files.ask(file_server.AskReplaced(), file_server.Misnamed)).misnamed) - set(known)
        except (MigError, OSError, EOFError) as e:
            names, why = set(), describe(e)
        notice = replaced_files.replaced(names, order.to.name) if names else replaced_files.unconfirmed(why, order.to.name)
        self._resources.conflicts.notify(notice)

    async def _await_arrival(self, epoch: int, where: str) -> None:
        """Wait for the new keeper's own report, which says what it proxies.  Raises :class:`MigError` if that keeper dies first."""
        g = self._guest
        doubt = asyncio.get_running_loop().call_later(_ARRIVAL_S, self.on_doubt, f"{where} has not confirmed the guest's arrival")
        try:
            await g.until(lambda life: life.epoch >= epoch or epoch not in life.keepers)
        finally:
            doubt.cancel()
        if g.life.epoch < epoch:
            why = f"its keeper on {where} died right after its arrival"
            g.post(CellLost(why))
            raise MigError(f"{g.name} is lost: {why}")

    async def may_resume(self, *, is_restored: bool = False) -> bool:
        """Return whether a restarted guest's files are unchanged since its restart.  If they are not, it is restarted once more.

        ``is_restored``: all were checked before the move, and its destination waits for the answer.
        """
        if await self._checkpoints.files.are_unchanged(self._guest.show_hung_mount, _RECHECK_S if is_restored else math.inf):
            return True
        self._guest.post(CellLost("a file that it uses has changed while it waited for a node"))
        return False

    def answer(self, what: AnswerMove) -> None:
        """End the wait for a keeper that is the source of a move, and will not report."""
        if self._hop is not None:
            error = (MigError if what.is_lost else MoveFailed)(f"{self._guest.name} {what.failure}")
            self._hop.answer(departure.Moved(ok=False, error=error.to_wire()) if what.failure else departure.Moved(ok=True))

    # -- news from keepers and from the pool -----------------------------------------------------------------------------------

    def on_connect(self, k: KeeperLink) -> None:
        if self.order is not None:
            self.order.add_boot(k.boot)

    def on_report(self, k: KeeperLink, m: departure.Progress | departure.Doubt | departure.Moved | home.Accepted) -> None:
        """Handle a keeper's report about a move.  Only the source of the move in progress can put it in doubt or end it."""
        hop = self._hop if self._hop is not None and self._hop.source is k else None
        match m:
            case departure.Progress(step=step) if self.order is not None:
                self.order.progress(step)
            case departure.Doubt(error=error) if hop is not None:
                self.on_doubt(error)
            case departure.Moved() if hop is not None:
                hop.answer(m)
            case home.Accepted(unconfirmed=unconfirmed) if k.epoch > self._guest.life.epoch:
                if self._hop is not None:
                    self._hop.unconfirmed = unconfirmed
                if self.order is not None:
                    self.order.is_accepted = True
                self._resources.network.goes_on(k.epoch)
                if self._guest.life.epoch:
                    self._keepers.send(cell_setup.Elsewhere())
                elif self._source is not None:
                    self._source.hear_of_copy()

    def on_doubt(self, error: str) -> None:
        """Mark the move as in doubt: it is committed, and the answer is missing.  Its caller is told so after a while."""
        log.warning("in doubt: %s", error)
        self._guest.post(MoveAdvanced(Move.IN_DOUBT))
        if self.order is not None:
            self._guest.tasks.spawn(self._report_doubt(self.order))

    async def _report_doubt(self, order: MoveOrder) -> None:
        await self._guest.watchers.changed()
        await asyncio.sleep(timeouts.DOUBT())
        if self._guest.life.word == Move.IN_DOUBT.value:
            await order.answer_unknown()

    def on_running(self, k: KeeperLink, proxied: list[int]) -> None:
        """Handle a keeper's report that the guest runs in its cell."""
        self._has_run.set()
        self.on_arrival(k.epoch, proxied)

    def on_arrival(self, epoch: int, proxied: list[int], *, stored: home.Stored | None = None) -> None:
        """Switch to the cell of ``epoch``, in which the externals ``proxied`` go through the agent, or where the guest is ``stored``."""
        g, network = self._guest, self._resources.network
        if epoch <= g.life.epoch:
            return
        if not g.life.epoch and self._source is not None:  # the keeper's report may come before the source's
            self._defer_eof()
        self._has_stored_locks = stored is not None and stored.has_locks
        if stored:
            self._set_host(g.node, {g.node.boot})
        elif self.order is not None:  # the new keeper's next reports are about that node
            self._set_host(self.order.to, self.order.boots)
        g.stalls.clear(Cause.PLACE, Cause.SILENT_HOST, Cause.KEEPER)
        self._checkpoints.has_arrived = True
        g.post(Arrived(epoch, g.row.where, stored is not None))
        if stored:
            network.stored(epoch, stored)
        else:
            self._network.join(epoch)
            network.arrived(epoch, home=self._keepers.listener.hosts.get(epoch) == g.node.id)
        self._resources.externals.attach(epoch, self._keepers.listener, proxied)

    def _set_host(self, host: NodeInfo, boots: set[str]) -> None:
        self._host_boots = set(boots)
        self._guest.set_host(host)

    def on_node(self, name: str, state: str, boot: str) -> bool:
        """Handle a change in omdiscd's view of a node.  Return True if it is the guest's host, and has rebooted under the guest.

        A silent node may only be busy or cut off; a move to it is aborted by the timeout of its own connection.
        """
        log.info("%s is %s", name, state)
        g, order, copy = self._guest, self.order, self._keepers.next
        if order is not None and name == order.to.name:
            if copy is not None and _has_rebooted(boot, order.boots):
                copy.hang_up()  # the connection is idle, so nobody would notice that it is dead
            elif copy is None and order.step == "ask" and g.life.is_moving:
                order.add_boot(boot)  # a keeper of an older version does not report its boot id
        if name != g.row.where:
            return False
        if g.life.epoch and _has_rebooted(boot, self._host_boots):
            return True
        g.post(HostReported(state))
        g.publish()
        return False


def _has_rebooted(boot: str, known: set[str]) -> bool:
    """Return whether ``boot`` differs from all ``known`` boot ids of a node; "" stands for an unknown id."""
    return bool(boot) and boot not in known and any(known)
