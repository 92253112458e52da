"""The TCP listener, on which other nodes query this node's load, reserve capacity, send guests, and ask for the outcome of moves."""

from __future__ import annotations

import asyncio
import contextlib
import dataclasses
import logging
import math
import socket
import time
from collections.abc import Awaitable, Callable
from typing import Any

from mig import timeouts, wire
from mig.config import Config
from mig.cpu import compatibility
from mig.errors import BadInput, MigError
from mig.kernel import procfs, strictfs
from mig.messages import nodes
from mig.messages.message import Message, read
from mig.messages.migration import Failed, KeepersRequest, Prepare, Refused
from mig.messages.services import AskFlows, Flows
from mig.migration import journal
from mig.model import NodeInfo, ProcessFacts
from mig.os_errors import failure
from mig.trust import links, listening
from mig.trust.rejected_peers import Strangers
from mig.trust.store import Peer
from omdiscd.events import Events
from omdiscd.failover.guards import Guards
from omdiscd.guests.registry import Guests
from omdiscd.guests.spawn import Spawner
from omdiscd.load.sampler import Sampler
from omdiscd.moves.admission import admit, refusals, withheld
from omdiscd.moves.reservations import Reservations, reservation
from omdiscd.requests import limits, pool_events
from omdiscd.requests.invitations import Invitations
from omdiscd.requests.limits import OverLimit, Quota

log = logging.getLogger(__name__)

Order = Callable[[socket.socket, nodes.Order], Awaitable[None]]
Steer = Callable[[socket.socket, nodes.Steer, Peer], Awaitable[None]]
ListProcesses = Callable[[nodes.AskProcesses], Awaitable[nodes.Processes]]

_QUESTIONS = (nodes.AskInfo, nodes.Reserve, nodes.Consider, nodes.AskVerdict, nodes.Known, nodes.AskSettled, nodes.AskEvents)
"""Requests that have a single answer, after which the connection may carry another request."""

_IDLE = 30.0
"""Idle timeout in seconds between two requests on one connection."""
_BACKLOG = 64
_MAX_HANDSHAKES = 64
"""Maximum number of connections that are still authenticating. More are dropped, so that strangers cannot exhaust the descriptors."""


class PeerServer:
    """The server for other nodes' connections. Each connection carries any number of requests, or is handed over to a keeper."""

    def __init__(
        self, config: Config, nodes: Callable[[], list[NodeInfo]], sampler: Sampler, guests: Guests, spawner: Spawner, events: Events
    ) -> None:
        self.config, self.sampler, self.guests, self.spawner, self.events = config, sampler, guests, spawner, events
        self.nodes, self.strangers = nodes, Strangers()
        self._handshakes = 0
        self._connections = Quota("node", "connections", limits.NODE_CONNECTIONS)
        self._request_bytes = Quota("node", "bytes of incomplete requests", limits.NODE_REQUEST_BYTES)
        self.places = Reservations(config.sample_s, config.transfers, config.starts)
        self.order: Order | None = None
        """Handler for orders from the nodes that host this node's guests."""
        self.steer: Steer | None = None
        """Handler for administrative orders from root of another node."""
        self.processes: ListProcesses | None = None
        """Lists this node's processes for another node."""
        self.flows: Callable[[AskFlows], Awaitable[Flows]] | None = None
        """Lists this node's connections to a service address for another node."""
        self.guards: Guards | None = None
        """Handler for requests about guarded jobs."""
        self.invitations: Invitations | None = None
        self.as_seen_by: Callable[[str, NodeInfo], NodeInfo] = lambda who, info: info
        """Adjusts this node's entry for a process that cannot use all its CPUs."""
        self.silent_for: Callable[[int], float] = lambda node: math.inf
        """Returns the seconds since the last gossip datagram from a node."""
        self._tasks: set[asyncio.Task[None]] = set()
        self._listener: socket.socket | None = None

    def start(self, addr: str, port: int) -> None:
        """Listen; raises ``OSError`` when the port is taken."""
        self._listener = listening.open_at(addr, port, _BACKLOG)
        self._listener.setblocking(False)

    async def run(self) -> None:
        """Accept until cancelled."""
        assert self._listener is not None
        loop = asyncio.get_running_loop()
        while True:
            try:
                conn, (addr, *_) = await loop.sock_accept(self._listener)
            except OSError as e:
                log.warning("accept: %s", e)  # out of descriptors, or the peer gave up in the queue
                await asyncio.sleep(0.1)
                continue
            source = listening.plain(str(addr))
            if self._handshakes >= _MAX_HANDSHAKES:
                self.strangers.say(log, source, f"a connection was dropped: {_MAX_HANDSHAKES} others have not said who they are")
                conn.close()
            else:
                self._handshakes += 1  # here: a burst is accepted before the first of its tasks runs
                task = asyncio.ensure_future(self._authenticate(conn, source))
                self._tasks.add(task)
                task.add_done_callback(self._tasks.discard)
            await asyncio.sleep(0)  # sock_accept does not yield while connections are queued

    def close(self) -> None:
        """Stop listening; keepers keep their connections."""
        if self._listener is not None:
            self._listener.close()
        for t in self._tasks:
            t.cancel()

    def update_arrivals(self) -> None:
        """Record which of the expected guests run now. One that is never seen running counts as load until its keeper is idle."""
        running = {x.state.helper: x.state.host_pid for x in self.guests.keepers() if x.state and x.state.host_pid}
        self.places.tidy(time.monotonic(), running, self.spawner.is_busy)

    def live(self, *, but: str = "") -> tuple[NodeInfo, float, int]:
        """Return this node's current entry, and the threads and bytes that are in transit or reserved, without reservation ``but``."""
        self.update_arrivals()
        k, mem = self.places.hidden(self._sampled_threads, but=but)
        return dataclasses.replace(self.sampler.live(), guests=self.guests.hosted()), k, mem

    def _sampled_threads(self, guest: int) -> float | None:
        return None if procfs.has_exited(guest) else self.sampler.table.runnable_of(guest)

    def coming(self) -> bool:
        """Return whether a guest is in transit to this node, or has a keeper that has not reported its state yet."""
        self.update_arrivals()
        return any(not p.pid for p in self.places.arriving.values()) or any(k.state is None for k in self.guests.keepers())

    def _timeout_factor(self, *where: int | str) -> float:
        """Return the largest timeout factor of the nodes with the given ids or addresses."""
        return max([1.0, *(n.patience for n in self.nodes() if n.id in where or n.addr in where)])

    async def _authenticate(self, conn: socket.socket, source: str) -> None:
        invited = self.invitations is not None and self.invitations.expecting()
        try:
            s, peer = await links.accept(conn, dead_after=timeouts.SILENCE(self._timeout_factor(source)), strangers=invited)
            if peer is links.NOBODY:
                await self._serve_join(s, None, source)
                return
        except (OSError, TimeoutError) as e:
            if isinstance(e, links.HungUp) and (e.silent or source in self._others()):
                return  # a liveness probe, or a node of the pool that timed out waiting
            self.strangers.say(log, source, f"its connections are refused: {str(e) or 'no greeting in time'}")
            return
        finally:
            self._handshakes -= 1
        try:
            self._connections.take(peer.id)
        except OverLimit as e:
            with s:
                await self._refuse(s, peer, e)
            return
        try:
            await self._serve(s, peer)
        finally:
            self._connections.release(peer.id)

    async def _refuse(self, conn: socket.socket, peer: Peer, error: MigError) -> None:
        self.strangers.say(log, peer.name, error.message)
        with contextlib.suppress(OSError):
            await asyncio.wait_for(wire.asend(conn, **Failed(error=error.to_wire()).to_map()), _IDLE)

    async def _request(self, conn: socket.socket, peer: Peer) -> wire.Map:
        """Read a peer's next request. Raises ``EOFError`` at the end of the stream, and after refusing a request that exceeds a limit."""
        size = int.from_bytes(await wire.arecv_exact(conn, 4), "little")
        try:
            if size > wire.MAX_FRAME:
                raise BadInput(f"a request of {size} bytes is larger than omdiscd's limit of {wire.MAX_FRAME}; it was not carried out")
            with self._request_bytes.held(peer.id, size):
                return wire.unpack(await wire.arecv_exact(conn, size))
        except MigError as e:
            await self._refuse(conn, peer, e)
            raise EOFError from e

    async def _serve_join(self, conn: socket.socket, m: wire.Map | None, source: str) -> None:
        """Serve a peer that wants to join the pool, or that lacks the cluster key."""
        assert self.invitations is not None
        with conn, contextlib.suppress(EOFError):  # the peer has closed the connection
            if why := await self.invitations.serve(conn, m, source):
                self.strangers.say(log, source, f"its connections are refused: {why}")

    def _others(self) -> set[str]:
        return {n.addr for n in self.nodes() if n.id != self.sampler.info.id}

    async def _serve(self, conn: socket.socket, peer: Peer) -> None:
        source = peer.name
        try:
            while True:
                m = await asyncio.wait_for(self._request(conn, peer), _IDLE)
                if m.get("op") == Prepare.op:
                    await self._receive_guest(conn, Prepare.from_map(m), peer)
                    return
                if m.get("op") == nodes.Order.op and self.order is not None:
                    await self.order(conn, nodes.Order.from_map(m))
                    return
                if m.get("op") == "join" and self.invitations is not None:  # it is in the pool already, or was lately
                    await self._serve_join(conn, m, source)
                    return
                if m.get("op") == nodes.Guard.op and self.guards is not None:
                    await self.spawner.ready()
                    await self.guards.receive(conn, nodes.Guard.from_map(m), peer)
                    return
                if m.get("op") == nodes.Fetch.op and self.guards is not None:
                    self.guards.hand_back(conn, nodes.Fetch.from_map(m), peer)
                    return
                if m.get("op") == nodes.Steer.op and self.steer is not None:
                    await self.steer(conn, nodes.Steer.from_map(m), peer)
                    return
                if m.get("op") == nodes.AskProcesses.op and self.processes is not None:
                    await self.guests.refresh()
                    await wire.asend(conn, **(await self.processes(nodes.AskProcesses.from_map(m))).to_map())
                    continue
                if m.get("op") == AskFlows.op and self.flows is not None:
                    await wire.asend(conn, **(await self.flows(AskFlows.from_map(m))).to_map())
                    continue
                await wire.asend(conn, **self._answer(m, peer, conn).to_map())
        except (EOFError, TimeoutError):
            pass  # the peer has asked all that it wanted
        except (MigError, OSError, ValueError, TypeError, KeyError) as e:
            self.strangers.say(log, source, f"its request is malformed: {type(e).__name__}: {e}")
        finally:
            conn.close()

    def _answer(self, m: wire.Map, peer: Peer, conn: socket.socket) -> Message:
        match read(m, *_QUESTIONS):
            case nodes.AskVerdict(mid=mid):
                return nodes.Verdict(mid=mid, state=journal.verdict(mid))
            case nodes.Known(mid=mid):
                journal.Journal(mid, "destination").forget()
                return nodes.Forgotten(mid=mid)
            case nodes.AskSettled(mids=mids):
                return nodes.Settled(mids=[mid for mid in mids if not strictfs.exists(journal.Journal(str(mid), "source").path)])
            case nodes.AskInfo(who=who):
                info, k, mem = self.live(but=who)
                info = self.as_seen_by(who, info)
                return nodes.Info(node=info, reserved_k=k, reserved_mem=mem, now=time.time(), silent_for=self.silent_for(peer.id))
            case nodes.Consider(facts=facts, home=home):
                return nodes.Considered(reasons=self._consider(facts, home, peer.name)[2])
            case nodes.AskEvents() as asked:
                return pool_events.answer(self.events, asked)
            case nodes.Reserve() as wish:
                return self._reserve(wish)
        if self.guards is not None and (answer := self.guards.answer(m, peer, conn)) is not None:
            return answer
        return nodes.Unknown(asked=str(m.get("op"))[:40])

    def _reserve(self, wish: nodes.Reserve) -> nodes.Reserved:
        _, _, held = self.live(but=wish.who)
        reasons = refusals(self.sampler.info)
        wait = self.places.full(start=wish.start, but=wish.who) if not reasons else ""
        if wait:
            reasons.append(f"{self.sampler.info.name}: {wait}")
        if wish.mem > self.sampler.info.mem_free - held - self.config.mem_reserve:
            reasons.append(f"{self.sampler.info.name} has no room for {wish.mem >> 20} MiB")
        if not reasons:
            self.places.hold(time.monotonic(), wish.who, wish.k, wish.mem, start=wish.start)
        return nodes.Reserved(ok=not reasons, reasons=reasons, wait=bool(wait) and len(reasons) == 1)

    def _admitted(self) -> int:
        """Count the other nodes' guests that run here or are in transit to this node."""
        running = sum(1 for k in self.guests.keepers() if k.state and k.state.home != self.sampler.info.name)
        return running + sum(1 for p in self.places.arriving.values() if p.is_foreign and not p.pid)

    def _hosted_mem(self) -> int:
        home = self.sampler.info.name
        return sum(k.state.rss for k in self.guests.keepers() if k.state and k.state.home != home)

    def _consider(
        self, facts: ProcessFacts, claimed: NodeInfo, source: str, *, store: bool = False
    ) -> tuple[NodeInfo | None, NodeInfo, list[str]]:
        """Run admission control. Return the process's home as gossip knows it (None if unknown), this node's entry, and the reasons to
        refuse.

        ``said`` is the home as the source describes it. Only its id is trusted.
        """
        home = next((n for n in self.nodes() if n.id == claimed.id), None)
        info, _, reserved = self.live(but=reservation(home.id, facts.pid) if home else "")
        if home is None:
            return None, info, [f"{info.name} does not know the home of the process yet, node {claimed.id}"]
        reasons = admit(facts, home, info, self.config, hosted=self._admitted(), reserved_mem=reserved, hosted_mem=self._hosted_mem())
        if not store:
            others = [n for n in self.nodes() if n.id != info.id and n.name != source and n.state == "alive" and n.accepting]
            reasons += compatibility.refusal(facts, home, info, others)
        return home, info, reasons

    async def _receive_guest(self, conn: socket.socket, asked: Prepare, peer: Peer) -> None:
        try:
            await self.spawner.ready()
            await self.spawner.wait_for_keeper(asked.mount or "")
            await self._prepare(conn, asked, peer)
        except OSError as e:
            await wire.asend(conn, **Failed(error=failure("no keeper could be started", e).to_wire()).to_map())

    async def _prepare(self, conn: socket.socket, asked: Prepare, peer: Peer) -> None:
        facts = asked.facts
        if not asked.home_decides:
            facts = dataclasses.replace(facts, groups=None)  # this home's file server relies on our kernel for some permissions
        home, info, reasons = self._consider(facts, asked.home, peer.name, store=asked.store)
        if home is None:
            await wire.asend(conn, **Refused(reasons=reasons).to_map())
            return
        who = reservation(home.id, asked.deputy or facts.pid)
        if not wire.OLDEST <= asked.version <= wire.VERSION:
            reasons.append(f"{info.name} speaks version {wire.VERSION}, the source {asked.version}")
        if asked.store and home.id != info.id:
            reasons.append(f"{info.name} stores its own guests only")
        if reasons:
            self.places.release(who)
            log.info("process %d (%s) of %s refused: %s", facts.pid, facts.comm, home.name, "; ".join(reasons))
            self.events.add(
                "refuse", pid=facts.pid, comm=facts.comm, home=home.name, to=info.name, outcome="refused", reason="; ".join(reasons)
            )
            await wire.asend(conn, **Refused(reasons=reasons).to_map())
            return
        ours: dict[str, Any] = {
            "home": home, "kind": "home" if home.id == info.id and not asked.saves else "remote",  # only home shows its own file tree
            "root_allowed": self.config.allow_root_guests, "withhold": withheld(facts, home, info, self.config),
            "patience": self._timeout_factor(peer.id, home.id), "source": peer.id,
        }  # fmt: skip
        pid = self.spawner.keeper(conn, KeepersRequest(**vars(asked) | ours))
        what = f"process {facts.pid} ({facts.comm}) of {home.name}"
        log.info("move %s: keeper %d prepares for %s, asked by %s", asked.mid, pid, what, peer.name)
        if asked.store:
            return  # it takes neither CPU nor memory
        # count the guest before samples show it, so that the next query gets the true load
        self.places.come(time.monotonic(), pid, who, facts.rss, is_foreign=home.id != info.id)
        self.sampler.loads.arrived()
        self.sampler.publish()
