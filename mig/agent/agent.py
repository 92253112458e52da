"""The home agent of one guest: coordinates its moves and stands between home and whichever cell it lives in.

One process per guest that has left home at least once.  It owns the deputy's link, the proxied pipes and terminal at home, the file
server, and the listener that keepers connect to.  It outlives omdiscd, which only gives orders (``watchers``).
"""

from __future__ import annotations

import asyncio
import contextlib
import logging
import os
import signal
import socket
import time
from collections.abc import Iterator
from functools import partial
from typing import Any

from mig import paths, timeouts, wire
from mig.agent import cgroups, idle_exit, keeper_link
from mig.agent.clocks import caught_up
from mig.agent.deputy_handle import DeputyHandle
from mig.agent.exit_report import ExitReport
from mig.agent.keeper_link import KeeperLink
from mig.agent.listener import KeeperListener
from mig.agent.move.home_source import PLAN, HomeContext, HomeSource
from mig.agent.move.hop_watch import HopWatch
from mig.agent.move.order import MoveOrder
from mig.agent.recovery.supervisor import Supervisor
from mig.agent.resources import address_change
from mig.agent.resources.externals import Externals
from mig.agent.resources.mmap_conflict import ConflictResolver
from mig.agent.resources.resources import Resources
from mig.agent.resources.services import Services
from mig.agent.stall_reason import Cause, StallReasons
from mig.control_socket import ControlSocket, Reply
from mig.criu.log import CriuKilled
from mig.deputy import link
from mig.errors import BadInput, CannotMove, MigError, MoveFailed
from mig.inspect.facts import gather
from mig.kernel import clocks, pidfd, procfs, reserve
from mig.messages import home, orders, watch
from mig.messages.message import Message, read
from mig.messages.migration import HomesNetwork, HomesPart
from mig.migration.machine import Outcome
from mig.migration.peer import Destination
from mig.migration.runner import Runner, as_error
from mig.migration.source import Changed
from mig.model import GuestState, MoveResult, NodeInfo, ProcessFacts
from mig.network import home_names
from mig.network.home import HomeNetwork
from mig.network.ports import Question
from mig.os_errors import failure
from mig.tasks import Tasks, lasting

log = logging.getLogger(__name__)

TRIES = 3
"""A process that changes what it shares between the first look and the freeze is looked at again; more often would be a livelock."""
GROUP_SIGNALS = {signal.SIGINT, signal.SIGQUIT, signal.SIGTSTP, signal.SIGHUP, signal.SIGTTIN, signal.SIGTTOU, signal.SIGWINCH}


class Agent:
    """Coordinates one guest.  ``run`` returns when there is nothing left to look after."""

    def __init__(self, pid: int, node: NodeInfo) -> None:
        self.pid, self.node = pid, node
        self.who = pidfd.identity(pid)
        self.token = os.urandom(32)
        self.facts: ProcessFacts = gather(pid)
        self.listener = KeeperListener(self.token, self._keeper_connected, self._service_wanted)
        self.deputy = DeputyHandle(pid, self._deputy_signal, self._deputy_died)
        self.externals = Externals(pid, self.deputy.close_descriptors, self._foreground, lambda *what: self.supervisor.differs(*what))
        self.externals.on_refused = lambda why: self.tasks.spawn(self.event("connection", "failed", reason=why))
        self.services = Services(self.deputy, self.externals)
        self.moving = asyncio.Lock()
        self.conflicts = ConflictResolver(node, self._send_to_keeper, self._move_order, self.moving.locked, lambda: self._order)
        network = HomeNetwork(pid, 0 in procfs.status(pid).uids, self)
        self.resources = Resources(pid, self.token, self.externals, self.conflicts, network, self._at_home)
        self.epoch = 0
        self.links: dict[int, KeeperLink] = {}
        self.ended = asyncio.Event()
        self.arrived = asyncio.Event()
        self._hop: HopWatch | None = None
        self._host_boots: set[str] = set()
        self.host_dead = False
        """Whether the pool has given up the node on which the guest runs."""
        self._order: MoveOrder | None = None  # the move under way, or the last one
        self._over = False
        self._shelved = False
        self._stored = False  # its images lie on this node's disk: it runs nowhere
        self._frozen_for_move = False  # a signal would reach the copy that stays behind
        self.late: list[tuple[int, bool]] = []  # signals for when it runs again, and whether they are its group's
        self._source: HomeSource | None = None  # of the first move, until it has served all memory
        self.tasks = Tasks(self._report_error)
        self.row = GuestState(
            role="agent", pid=pid, home=node.name, where=node.name, state="running", uid=self.facts.uid, comm=self.facts.comm,
            start=self.who.start, since=time.time(), helper=os.getpid(), rss=self.facts.rss, cpu_s=self.facts.cpu_s, uses=self.facts.uses,
        )  # fmt: skip
        self.stalls = StallReasons(self.row)
        self.exit_report = ExitReport(pid, self.stalls)
        self.conflicts.is_saved, self.conflicts.on_unwritten = lambda: self.supervisor.checkpoints.wanted, self._report_loss
        self.watchers = ControlSocket(paths.AGENTS / f"{pid}.sock", lambda: self.row, self._obey)
        self.supervisor = Supervisor(self)

    async def run(self) -> None:
        """Serve until the guest has ended, or the process turned out to stay at home."""
        self.listener.listen(self.node.addr)
        self.watchers.start()
        self.tasks.spawn(address_change.follow(self.node, self.listener, self.resources))
        self.tasks.spawn(lasting(self._watch_deputy, 1.0))
        self.tasks.spawn(lasting(partial(cgroups.follow, self.pid, lambda: self.epoch, self._send_to_keeper), 1.0))
        self.tasks.spawn(idle_exit.end(self.who, lambda: self.epoch > 0, self.moving.locked, self.finish))
        await self.ended.wait()
        self.tasks.cancel()
        with self._reported():
            if self._source is not None:
                await self._source.close()
        with self._reported():
            await self.deputy.kill_members()
        self.externals.close()
        self.listener.close()
        self.services.close()
        for k in self.links.values():
            k.close()
        self.deputy.close()
        await self.resources.stop()
        self.watchers.close()

    # -- orders from omdiscd ---------------------------------------------------------------------------------------------------

    async def _obey(self, m: wire.Map, reply: Reply) -> None:
        match read(m, *orders.ORDERS):
            case orders.Move() as wanted:
                self.supervisor.wanted(wanted)
                await self.supervisor.checkpoints.make_way()
                await self._move_order(wanted, reply)
            case orders.Save() as save:
                await self.supervisor.save_order(save, reply)
            case orders.Revive() as revive:
                await self.supervisor.revive(revive, reply)
            case orders.Lock(on=on):
                self.row.locked = on
                await self.watchers.changed()
                await reply(orders.Locked())
            case orders.Alone():
                self.supervisor.alone()
                await reply(orders.Locked())
            case watch.Look():
                self.tasks.spawn(keeper_link.look(self.links.get(self.epoch), reply))
            case orders.Node(name=name, state=state, boot=boot):
                self._node_news(name, state, boot)
            case _:
                await reply(watch.Failed(error=BadInput(f"unknown order {m.get('op')!r}").to_wire()))

    def _node_news(self, name: str, state: str, boot: str) -> None:
        """The daemon's view of a node changed.

        A node that comes back with another boot id has lost our guest.  One that is only silent has not: it may be busy, or cut off; a
        move to it is given up by the silence of its own connection.
        """
        log.info("%s is %s", name, state)
        if name == self.row.where:
            self.host_dead = state == "dead"
        order, copy = self._order, self.links.get(self.epoch + 1)
        if copy is not None and order is not None and name == order.to.name and _restarted(boot, order.boots):
            copy.hang_up()  # their connection is quiet, so that nobody notices its end
        elif copy is None and order is not None and name == order.to.name and order.step == "ask" and self.moving.locked():
            order.boots.add(boot)  # a keeper of an older version does not tell its own
        if self.epoch and name == self.row.where and _restarted(boot, self._host_boots):
            self.supervisor.leases.ended(self.epoch)
            self.tasks.spawn(self.lost(f"{name} was restarted"))
        elif state == "dead" and self.supervisor.checkpoints.there:
            pass  # it is started again if its keeper is silent too
        elif self.epoch and name == self.row.where and {self.row.state, state} in ({"running", "dead"}, {"unreachable", "alive"}):
            self.change(state="unreachable" if state == "dead" else "running")
            self.tasks.spawn(self.watchers.changed())

    async def _move_order(self, wanted: orders.Move, reply: Reply) -> None:
        order = MoveOrder(wanted, reply, self.pid, self.facts.comm, self.row.where, self.tasks)
        started, was_stored = time.monotonic(), self._stored
        if self.moving.locked():
            busy = CannotMove(f"{self.facts.comm} ({self.pid}) is just being moved", hint="wait for the move under way to end")
            await order.answer(busy, {})
            return
        error: MigError | None = None
        result: MoveResult = {}
        async with self.moving:
            self.change(state="moving")
            self._order = order
            try:
                if wanted.kind != "store" and self.node.name in (self.row.where, order.to.name):
                    cgroups.check_thawed(self.pid, f"{self.facts.comm} ({self.pid}) cannot be moved")
                result = await (self._move_on(order) if self.epoch else self._leave_home(order))
            except MigError as e:
                error = e
            except Exception as e:  # else it would count as moving for ever, and never be saved again
                log.exception("the move failed")
                error = failure(f"{self.node.name} could not move {self.facts.comm} ({self.pid})", e, "mosps shows where it is")
            if self.row.state in ("moving", "in-doubt"):
                self.change(state=self.idle_state())
        result |= {"pid": self.pid, "from": order.here, "to": order.to.name, "total_ms": round((time.monotonic() - started) * 1e3, 1)}
        if was_stored:
            result["was"] = "stored"
            self.stalls.set(Cause.PLACE, "; ".join([error.message, *error.reasons]) if error is not None and self._stored else "")
        await self._say_moved(order, error, result)
        await order.answer(error, result)
        if self.epoch == 0 and not self._over:
            self.supervisor.ended()
            self.finish()  # it stays an ordinary process of this machine: nothing to look after

    async def _say_moved(self, order: MoveOrder, error: MigError | None, result: MoveResult) -> None:
        await self.watchers.changed()
        outcome = ("stored" if self._stored else "arrived") if error is None else error.code
        failure = {} if error is None else {"error": error.message, "reasons": error.reasons, "step": order.step}
        await self.event("move", outcome, reason=order.wanted.reason, mid=order.mid, **failure, **result)

    async def event(self, kind: str, outcome: str, *, reason: str = "", **more: Any) -> None:
        about = {"t": time.time(), "kind": kind, "pid": self.pid, "comm": self.facts.comm, "home": self.node.name}
        await self.watchers.event(**(about | {"outcome": outcome, "reason": reason} | more))

    def _report_loss(self, why: str) -> None:
        self.tasks.spawn(self.event("error", "failed", error=why))

    def _report_error(self, e: BaseException) -> None:
        """Make an error that nobody handles an event."""
        error = failure(f"the home agent of {self.facts.comm} ({self.pid}) met an error", e)
        self.tasks.spawn(self.event("error", "failed", error=error.message, reason="; ".join(error.reasons)))

    @contextlib.contextmanager
    def _reported(self) -> Iterator[None]:
        """Around a step whose failure must not skip the following ones."""
        try:
            yield
        except Exception as e:
            log.exception("a step failed")
            self._report_error(e)

    def new_move(self) -> str:
        """The number of a move that begins."""
        return f"{self.node.id}-{self.pid}-{time.time_ns()}"

    def idle_state(self) -> str:
        """The guest's state while nothing is done with it: ``frozen`` where its host has left the pool and nobody took it, ``stored`` where
        its images lie here."""
        return "stored" if self._stored else "frozen" if self._shelved else "running"

    def is_at(self, host: NodeInfo) -> None:
        """The guest is on this node.  What is heard of a node is compared with the boot in which it came there."""
        self._host_boots = set(self._order.boots if self._order is not None and host is self._order.to else [host.boot])
        self.host_dead = self.host_dead and host.name == self.row.where
        self.change(where=host.name, since=time.time())

    def change(self, **changes: Any) -> None:
        for k, v in changes.items():
            setattr(self.row, k, v)

    # -- the first move --------------------------------------------------------------------------------------------------------

    async def _leave_home(self, order: MoveOrder) -> MoveResult:
        to = order.to
        if order.wanted.kind != "remote" and not self.supervisor.checkpoints.wanted:
            raise BadInput(f"{self.facts.comm} ({self.pid}) is at home already; nothing was done")
        what = f"{self.facts.comm} ({self.pid}) could not be moved to {to.name}"
        self.listener.hosts[1] = to.id
        for attempt in range(TRIES):
            order.mid = self.listener.moves[1] = self.new_move()
            ours = HomeContext(self.pid, self.node, self.resources, self.listener, bool(order.wanted.by_hand))
            request = partial(self.home_request, order.mid, 1, order.wanted.kind, order.wanted.hold_s)
            source = self._source = HomeSource(ours, self.facts, Destination(to), order.mid, request, held=order.held, memory=order.memory)
            runner = Runner(source, list(PLAN), progress=order.progress, doubt=self._in_doubt)
            result = await runner.run(order.wanted.timeout, stretch=order.wanted.stretch)
            self.facts = source.facts
            if result.outcome is Outcome.ARRIVED:
                break
            await source.settled(result.outcome)
            await source.close()
            if not pidfd.still(self.who) or procfs.state(self.pid) in (None, "Z"):
                why = [result.error] if isinstance(result.cause, CriuKilled) else []
                raise MoveFailed(
                    f"{self.facts.comm} ({self.pid}) ended while it was being moved to {to.name}; nothing runs there", reasons=why
                )
            if not isinstance(result.cause, (Changed, ProcessLookupError)) or attempt == TRIES - 1:
                raise as_error(result, what, self.node.name)
        await self._left_home(source, to)
        times = result.times()
        log.info("moved to %s: %s", to.name, times)
        return {**times, **source.moved()}

    def _in_doubt(self, error: str) -> None:
        """The commit was given and its answer is missing: the caller is told after a while, the asking goes on."""
        log.warning("in doubt: %s", error)
        self.change(state="in-doubt")
        if self._order is not None:
            self.tasks.spawn(self._doubt(self._order))

    async def _doubt(self, order: MoveOrder) -> None:
        await self.watchers.changed()
        await asyncio.sleep(timeouts.DOUBT())
        if self.row.state == "in-doubt":
            await order.answer_unknown()

    async def _left_home(self, source: HomeSource, to: NodeInfo) -> None:
        """After the commit: the cell's channels go live, and the original becomes the deputy."""
        self.change(state="settling", nmigs=1)
        self.is_at(to)
        self._arrive(1, [e.id for e in source.facts.externals])
        await self.watchers.changed()
        await self.deputy.convert(source)
        self.row.holder = self.deputy.holder
        # not before the original is taken care of: until then a dead agent's work is found by its journal
        await source.settled(Outcome.ARRIVED)
        self.change(state="running")
        if self.epoch not in self.links:
            self.tasks.spawn(self.lost(f"its keeper on {to.name} died right after it had arrived"))
        self.tasks.spawn(self._hold(source))

    async def _hold(self, source: HomeSource) -> None:
        """The original's memory is held until the guest has all of it; a full dump has nothing to hold."""
        self._source = source
        try:
            moved = await source.carrier.serve()
            self.row.arriving = 0
            log.info("all memory has arrived: %d bytes", source.bytes + moved.bytes)
        except MigError as e:
            log.error("the memory of the original is lost: %s", e.message)  # its guest is ended by its keeper, which says why
        with self._reported():
            await self.deputy.release_memory()
        self.row.holder = 0
        self._source = None
        await source.close()
        await self.watchers.changed()

    # -- what a source needs of us ---------------------------------------------------------------------------------------------

    def home_request(self, mid: str, epoch: int, kind: str, hold_s: float = 0.0) -> dict[str, Any]:
        """The part of a prepare message that is ours: how the new cell reaches home."""
        files, saves = self.resources.files, self.supervisor.checkpoints.wanted and not self.conflicts.needs_home
        network = self._network_for(kind, saves=saves)
        return HomesPart(
            version=wire.VERSION, mid=mid, epoch=epoch, kind=kind, home=self.node, agent=(self.listener.addr, self.listener.port),
            files=(files.addr, files.port), token=self.token, nmigs=self.row.nmigs + 1, hold_s=hold_s,
            store=kind == "store", home_decides=True, opens_ahead=True, saves=saves or None,
            network=network, keeps_sockets=True,
            taken=self.resources.in_use() if network or kind == "remote" else None,
            deputy=self.pid if self.pid != self.facts.pid else None, leased=self.supervisor.leases.begun or None,
            limits=cgroups.state(self.pid).limits,
        ).to_map()  # fmt: skip

    def _network_for(self, kind: str, *, saves: bool) -> HomesNetwork | None:
        """A job with checkpoints has a network of its own at home too: only there can its sockets be saved and resumed."""
        if kind == "remote":
            return self.resources.network.offer(self.facts)
        if kind == "home" and saves:
            try:
                return self.resources.network.offer(self.facts)
            except CannotMove as e:
                log.warning("it has home's own network, and gets no checkpoint while it has sockets: %s", "; ".join(e.reasons))
        return None

    def _at_home(self, k: KeeperLink) -> bool:
        """Whether the keeper is this node's own: another node has nothing to say about processes of this one."""
        ours = self.listener.hosts.get(k.epoch) == self.node.id
        if not ours:
            log.warning("the keeper on %s names processes of this node, which is ignored", self.row.where)
        return ours

    # -- moving on -------------------------------------------------------------------------------------------------------------

    async def _move_on(self, order: MoveOrder) -> MoveResult:
        """The keeper on the present host is the source; we hold input, and our channels follow the guest."""
        k = self.links.get(self.epoch)
        if k is None:
            raise MigError(f"{self.row.where}, where {self.facts.comm} ({self.pid}) runs, has no connection to us")
        if not await self.supervisor.may_resume():
            raise MoveFailed(f"{self.facts.comm} ({self.pid}) was not resumed: a file that it uses has changed")
        epoch, to = self.epoch + 1, order.to
        order.mid = self.listener.moves[epoch] = self.new_move()
        self.listener.hosts[epoch] = to.id
        hop = self._hop = HopWatch(k, order)  # from now on the guest's loss is an answer
        self.arrived.clear()
        reserve.hold_back()
        try:
            await self.resources.restart_file_server()  # at home it is not needed, and so not missed
            wanted = order.wanted
            request = self.home_request(order.mid, epoch, wanted.kind, wanted.hold_s)
            if not hop.answer.done():
                await k.send(home.Move(to=to, request=request, timeout=wanted.timeout, stretch=wanted.stretch, memory=order.memory))
            answer = await hop.ended(self.arrived, lambda: self.host_dead)
        except OSError as e:
            raise MigError(f"the connection to {self.row.where} broke: {e}") from e
        finally:
            self._hop = None
            reserve.release()
        if not answer.ok:
            self.listener.drop(epoch)
            self.resources.network.drop(epoch)
            self._send_late()
        await self.resources.settle_names(back=not answer.ok, done=True)
        if not answer.ok:
            raise MigError.from_wire(answer.error)
        await self._arrival(epoch, to.name)
        self.change(nmigs=self.row.nmigs + 1)
        self.is_at(to)
        return answer.result or {}

    async def _arrival(self, epoch: int, where: str) -> None:
        """Wait for the new keeper's own word: it knows what it proxies.  Raises :class:`MigError` when it died before it could say it."""
        waiting = 0
        while not self.arrived.is_set():
            if epoch not in self.links:
                why = f"its keeper on {where} died right after it had arrived"
                self.tasks.spawn(self.lost(why))
                raise MigError(f"{self.facts.comm} ({self.pid}) is lost: {why}")
            with contextlib.suppress(TimeoutError):
                await asyncio.wait_for(self.arrived.wait(), 0.1)
            waiting += 1
            if waiting == 100:
                self._in_doubt(f"it arrived on {where}, which has not told so for 10 s")

    def answer_hop(self, answer: home.Moved) -> None:
        if self._hop is not None and not self._hop.answer.done():
            self._hop.answer.set_result(answer)

    def _arrive(self, epoch: int, proxied: list[int], *, stored: home.Stored | None = None) -> None:
        """The guest runs in the cell ``epoch``, where ``proxied`` externals go through us, or is ``stored`` there."""
        if epoch > self.epoch:
            self.epoch = epoch
            self._shelved, self._stored = False, stored is not None
            self.stalls.clear(Cause.PLACE, Cause.SILENT_HOST, Cause.KEEPER)
            if stored:
                self.is_at(self.node)
            elif self._order is not None:  # what its new keeper tells next is about that place
                self.is_at(self._order.to)
            if stored:
                self.resources.network.stored(epoch, stored)
            else:
                self._join(epoch)
                self.resources.network.arrived(epoch, home=self.listener.hosts.get(epoch) == self.node.id)
            self.externals.attach(epoch, self.listener, proxied)
            self.arrived.set()
            self._send_late()

    def _send_late(self) -> None:
        """Pass on the signals that have waited, if the guest runs somewhere."""
        self._frozen_for_move = False
        if not self._stored and self.epoch in self.links:
            for sig, group in self.late:
                self._send_to_keeper(home.Signal(sig=sig, group=group))
            self.late.clear()

    def _join(self, epoch: int) -> None:
        """Home's network reaches to the cell of this epoch, if that has it."""
        self.resources.network.join(epoch, self.listener.take(epoch, home.TUNNEL))

    async def _speaks(self, k: KeeperLink) -> None:
        """The guest uses its network for the first time where it is."""
        try:
            if not self.resources.network.reaches(k.epoch):  # else our answer was late, and it asks again
                await self.listener.wait_for(k.epoch, [home.TUNNEL])
                self.resources.network.open()
                self._join(k.epoch)
                if k.epoch == self.epoch:
                    self.resources.network.arrived(k.epoch, home=False)
            await k.send(home.Joined())
        except OSError as e:
            log.warning("the guest on %s cannot use our network: %s", self.row.where, e or type(e).__name__)
            self.network_failed(f"on {self.row.where} it cannot use its home's network ({e or type(e).__name__}): bring it home")

    # -- keepers ---------------------------------------------------------------------------------------------------------------

    def _keeper_connected(self, k: KeeperLink) -> None:
        self.links[k.epoch] = k
        if self._order is not None:
            self._order.boots.add(k.boot)
        self.tasks.spawn(self._read_keeper(k))

    def _service_wanted(self, connection: socket.socket, hello: home.Hello) -> None:
        self.supervisor.connected_at = time.time()
        self.services.serve(self.resources.files, connection, hello)

    async def _read_keeper(self, k: KeeperLink) -> None:
        try:
            while True:
                m = await k.receive()
                if self.links.get(k.epoch) is not k:
                    break  # it was given up while this was on its way
                try:
                    await self._keeper_says(k, m)
                except (EOFError, OSError) as e:
                    if k.epoch > self.epoch:
                        raise  # its move fails at once
                    log.warning("the keeper gets no answer to %s: %r", m.get("op"), e)  # the guest may have ended, which it says next
                    if not isinstance(e, (EOFError, ConnectionError, ProcessLookupError)):
                        self._report_error(e)
                except Exception as e:  # who stopped listening would hear of no move and no end of the guest any more
                    log.exception("what the keeper says (%s) could not be done", m.get("op"))
                    self._report_error(e)
        except (EOFError, OSError):
            pass
        k.close()
        if self.links.get(k.epoch) is k:
            del self.links[k.epoch]
            if k.epoch < self.epoch:
                self.resources.network.drop(k.epoch)
            await self._keeper_gone(k)
        # else a move that was given up had the same number: the end of its keeper, which a cut link tells late, means nothing

    async def _keeper_says(self, k: KeeperLink, m: wire.Map) -> None:
        if m.get("op") == home.Hold.op:
            self._frozen_for_move = self._hop is not None and self._hop.source is k
            self._join(k.epoch + 1)
        elif m.get("op") in (home.Accepted.op, home.Stored.op, home.Unhold.op):
            reserve.release()
        if await self.resources.answer(k, m, self.facts, stored=self._stored):
            return
        moves = self._hop is not None and self._hop.source is k  # else what it says of a move is of an earlier one
        match read(m, *home.NEWS):
            case home.Ping(sent=sent, guest=guest):
                k.stamped(sent)
                self.resources.ahead = caught_up(self.resources.ahead, guest, clocks.now())
                with contextlib.suppress(OSError):  # the reader of this link reports its end
                    await k.send(home.Pong(cut_off=self.supervisor.cut_off))
            case home.AskMayRun(sent=sent):
                if sent is not None:
                    k.stamped(sent)
                if await self.supervisor.may_resume():  # its copy has opened its files by now
                    await self.supervisor.leases.permit(k)
            case home.Accepted() if k.epoch > self.epoch:
                self.resources.network.goes_on(k.epoch)
                if self.epoch:
                    self._send_to_keeper(home.Elsewhere())
                elif self._source is not None:
                    self._source.hear_of_copy()
            case home.Running() as runs:
                self._arrive(k.epoch, runs.proxied)
                self.conflicts.arrived(runs.answers, runs.offers)
                if why := runs.no_network and (self.resources.network.why_not or runs.no_network):
                    self.network_failed(f"on {self.row.where} it has the host's network and localhost, not home's: {why}")
                if runs.offers:
                    self.tasks.spawn(home_names.follow(self.resources.in_use, self._send_to_keeper, lambda: self.present()[1] is k))
                await self.supervisor.arrived(bool(runs.saves))
            case home.Mark(number=number):
                self.tasks.spawn(self.supervisor.checkpoints.mark(k, number))
            case home.Saved() as saved:
                self.supervisor.checkpoints.saved(saved)
            case home.Stored(uses=uses) as stored:
                if self._at_home(k):
                    self.change(uses=uses or self.row.uses)  # what it did in its last second there is not told otherwise
                    self._arrive(k.epoch, [], stored=stored)
            case home.Duplicated(what=what) if k.epoch == self.epoch:
                why = f"it has made {what} on {self.row.where}, and another program has made the same at home: the two are not shared"
                self._report_loss(why)
                self.exit_report.warn(f"{why}; run it at home", unreliable=True)
            case home.Speaks():
                self.tasks.spawn(self._speaks(k))
            case home.Bound(protocol=protocol, local=local, address=address):
                self.resources.network.answered(Question(protocol, local), address)
            case home.Progress(step=step):
                if self._order is not None:
                    self._order.progress(step)
            case home.Doubt(error=error) if moves:
                self._in_doubt(error)
            case home.Moved() as moved if moves:
                self.answer_hop(moved)
            case home.Stats() as stats:
                self.change(**{name: value for name, value in vars(stats).items() if name != "stands"})
                if k.epoch == self.epoch:
                    self.stalls.set(Cause.KEEPER, stats.stands)
            case home.Shelved(on=on, state=state) if k.epoch == self.epoch:
                self._shelved = on
                if self.row.state in ("running", "stopped", "frozen"):
                    self.change(state=state)
                await self.watchers.changed()
            case home.Memory() as memory:
                await self._memory_arrived(memory)
            case home.Lost(why=why) if k.epoch == self.epoch:
                self.supervisor.leases.ended(k.epoch)
                self.tasks.spawn(self.lost(why))
            case home.Stopped(sig=sig) if k.epoch == self.epoch:
                self.change(state="stopped")
                if (terminal := self.externals.terminal) is not None:
                    with contextlib.suppress(ConnectionError):
                        await terminal.sync()  # what it wrote and set comes before the shell takes the terminal
                self.deputy.stop(sig)
            case home.Continued() if k.epoch == self.epoch:
                self.change(state="running")
            case home.Exit(status=status, positions=positions) if k.epoch == self.epoch:
                if not self.supervisor.ends_with_home(signal.SIGTERM):  # at home a shutdown signals the guest itself, in its unit
                    await self._guest_ended(status, positions)

    async def _memory_arrived(self, m: home.Memory) -> None:
        """A keeper's word: of the host where the guest is now, that it has everything; of the one before, that it is free."""
        self.change(arriving=0, waiting_for="", waiting_s=0.0)
        if m.faults is not None:
            figures = {"bytes": m.bytes, "faults": m.faults, "fault_p50_us": m.fault_p50_us or 0, "to": self.row.where}
            late = time.time() - self.row.since
            await self.event("memory", "arrived", reason=f"all of its memory is on {self.row.where}, {late:.2f} s after it", **figures)
        await self.watchers.changed()

    async def _keeper_gone(self, k: KeeperLink) -> None:
        while not self._over and k.epoch == self.epoch and self.moving.locked() and k.epoch + 1 in self.links:
            if self.links[k.epoch + 1].silent_s > timeouts.SILENCE() and self.supervisor.checkpoints.there:
                break
            await asyncio.sleep(0.02)  # the next cell may run already: its keeper says so, or ends
        if self._over:
            return
        if k.epoch == self.epoch:
            await self.lost(f"its keeper on {self.row.where} ended without a word")
        elif k.epoch == self.epoch - 1 and self.arrived.is_set():
            self.answer_hop(home.Moved(ok=True))  # it died when its guest had gone on: nobody else reports that move

    # -- the end ---------------------------------------------------------------------------------------------------------------

    async def _guest_ended(self, status: int, positions: dict[int, int]) -> None:
        """The guest ended: its output first, then the deputy ends in the same way, whatever fails in between."""
        self._over = True
        self.supervisor.stop_saving()
        with self._reported():
            await self.deputy.kill_members()  # they hold the ends of pipes whose readers wait for the end of the file
        if not self.arrived.is_set():
            e = MoveFailed(f"{self.facts.comm} ({self.pid}) ended on {self.row.where} before it was moved")
            self.answer_hop(home.Moved(ok=False, error=e.to_wire()))
        while self.moving.locked():  # a move that has just ended is reported before the end
            await asyncio.sleep(0.005)
        try:
            status = await self.exit_report.flush(self.externals.finished()) or status
            self.externals.set_positions(positions)
        except Exception as e:
            log.exception("its last output was not delivered")
            self._report_error(e)
            self.exit_report.warn(f"its last output may be incomplete: {e}", unreliable=True)
        if self.conflicts.unwritten:
            self.exit_report.warn(self.conflicts.unwritten, unreliable=True)
        own, status = status, self.exit_report.status(status)
        with self._reported():
            await self.supervisor.checkpoints.let_go(own)
        with self._reported():
            self.supervisor.ended(own, reported=status)
        self.exit_report.print_warnings(f"{self.facts.comm} ({self.pid})", into_files=not self.supervisor.checkpoints.there)
        with self._reported():
            self.externals.close()
        await self.event("end", "ended", status=status)
        with self._reported():
            await self._end_deputy(status)
        self.finish()

    async def lost(self, why: str) -> None:
        """The guest is gone with its host; it is started again if there is a checkpoint."""
        if self._over or self.supervisor.starting_again:
            return
        if self.supervisor.checkpoints.there:
            why = await self.supervisor.start_again(why)
            if not why or self._over:
                return
            self.exit_report.warn(why, unreliable=True)
        self._over = True
        log.error("the guest is lost: %s", why)
        with self._reported():
            self.supervisor.checkpoints.lost()
        e = MigError(f"{self.facts.comm} ({self.pid}) is lost: {why}")
        self.answer_hop(home.Moved(ok=False, error=e.to_wire()))
        await self.event("lost", "lost", reason=f"the guest is lost: {why}", **{"from": self.row.where})
        self.exit_report.print_warnings(f"{self.facts.comm} ({self.pid})", into_files=False)
        with self._reported():
            await self.deputy.kill_members()
        with self._reported():
            await self._end_deputy(signal.SIGKILL)
        with contextlib.suppress(TimeoutError):  # who has ordered a move that was under way hears what became of it
            async with asyncio.timeout(timeouts.OUTPUT()), self.moving:
                pass
        self.finish()

    def present(self) -> tuple[int, KeeperLink | None]:
        """The epoch, and the connection to its keeper."""
        return self.epoch, self.links.get(self.epoch)

    async def _end_deputy(self, status: int) -> None:
        while self.row.state == "settling":  # a guest that ended before its deputy was made
            await asyncio.sleep(0.005)
        await self.deputy.end(status)

    def finish(self) -> None:
        self._over = True
        asyncio.get_running_loop().call_later(0.05, self.ended.set)  # last messages go out

    # -- home's side of the guest ----------------------------------------------------------------------------------------------

    def _send_to_keeper(self, m: Message) -> None:
        k = self.links.get(self.epoch)
        if k is None:
            return

        async def send() -> None:
            with contextlib.suppress(OSError):  # the reader of this link reports its end
                await k.send(m)

        self.tasks.spawn(send())

    def ask_bound(self, question: Question) -> None:
        """As :class:`mig.network.home.Owner`."""
        self._send_to_keeper(home.AskBound(protocol=question.protocol, local=question.local))

    def lend(self, network: HomesNetwork) -> None:
        """As :class:`mig.network.home.Owner`."""
        self._send_to_keeper(home.Network(network=network))

    def deliver(self, packet: bytes) -> None:
        """As :class:`mig.network.home.Owner`."""
        self._send_to_keeper(home.Datagram(packet=packet))

    def network_failed(self, reason: str) -> None:
        """As :class:`mig.network.home.Owner`."""
        self.tasks.spawn(self.event("network", "failed", reason=reason))

    def keeps(self, ports: list[str]) -> None:
        """As :class:`mig.network.home.Owner`."""
        self.change(ports=ports)
        self.tasks.spawn(self.watchers.changed())

    def _deputy_signal(self, s: link.Signal) -> None:
        self.exit_report.interrupt(s.sig)
        terminal = self.externals.terminal
        if terminal is not None and s.sig == signal.SIGWINCH and s.code == link.SI_KERNEL:
            terminal.winsize_changed()  # the cell's terminal makes the signal by itself
            return
        if terminal is not None and s.sig == signal.SIGCONT:
            terminal.check_foreground()  # a guest that reads before its cell knows would be stopped again
        group = (s.code == link.SI_KERNEL and s.sig in GROUP_SIGNALS) or s.sig == signal.SIGCONT
        if self.supervisor.ends_with_home(s.sig):
            return
        self.supervisor.checkpoints.signal(s.sig, group=group)
        if self._stored or self._frozen_for_move or self.supervisor.starting_again:
            self.late.append((s.sig, group))
        else:
            self._send_to_keeper(home.Signal(sig=s.sig, group=group, sender=s.pid))

    def _deputy_died(self) -> None:
        """Somebody killed the deputy with SIGKILL: that was meant for the guest."""
        self.exit_report.interrupt(signal.SIGKILL)
        if not self._over and not self.supervisor.ends_with_home(signal.SIGKILL):
            self._over = True
            self.supervisor.ended(signal.SIGKILL)
            self._send_to_keeper(home.Kill())
            asyncio.get_running_loop().call_later(0.5, self.ended.set)

    def _foreground(self, on: bool) -> None:
        self._send_to_keeper(home.Foreground(on=on))

    async def _watch_deputy(self) -> None:
        """SIGSTOP cannot be caught: a deputy that stands stopped without our doing means that the guest shall stand still as well."""
        while True:
            await asyncio.sleep(0.25)
            if self.row.state == "running" and self.deputy.stopped():
                self._send_to_keeper(home.Signal(sig=int(signal.SIGSTOP)))


def _restarted(boot: str, known: set[str]) -> bool:
    """Whether a node of which these boots are ``known`` has another now; "" is none that anybody knows."""
    return bool(boot) and boot not in known and any(known)
