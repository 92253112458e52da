"""The keeper of a stored guest: one that no node could take, and whose images wait on home's disk until a node has capacity.

This keeper runs at home and has no cell. It is the destination of the move off the old host, and the source of the move to the next one.
So the usual journals guarantee that at most one copy runs; GO here means that the images have become the guest.

Signals queue at the home agent meanwhile, except that SIGKILL kills the guest.
"""

from __future__ import annotations

import asyncio
import dataclasses
import logging
import os
import socket
import time
from typing import Any

from mig import wire
from mig.cell import agent_link
from mig.cell.agent_link import AgentLink
from mig.cell.held_files import HeldFiles
from mig.cell.keeper_base import KeeperBase
from mig.cpu.features import Abilities
from mig.cpu.programs import together
from mig.criu import images, io_uring, opened_paths
from mig.errors import CannotMove, MigError, MoveFailed
from mig.faults import Fault, reach
from mig.kernel import pidfd, procfs
from mig.messages import departure, home
from mig.messages.migration import Go, HomesPart, Images, KeepersRequest, Prepared, Ready, SourcesPart
from mig.migration import workdir
from mig.migration.journal import ARRIVED, BEGIN, COMMIT, ROLLED_BACK, RUNNING, Journal
from mig.migration.machine import Outcome, Step
from mig.migration.peer import RESTORES, Destination, receive_images
from mig.migration.runner import Runner, as_error, describe
from mig.model import MoveResult, NodeInfo

log = logging.getLogger(__name__)

PLAN = (Step.ASK, Step.SHIP, Step.RESTORE, Step.VERIFY)
"""The steps for moving a stored guest, which is already dumped and needs no freeze."""


class StoredKeeper(KeeperBase):
    """A keeper that receives one guest's images, keeps them on disk, and sends them to the guest's next host."""

    def __init__(self, conn: socket.socket, request: KeepersRequest, node: NodeInfo) -> None:
        super().__init__(conn, request, node)
        self.rest: dict[int, bytes] = {}
        """Input that the guest had not read, by external."""
        self.settings: list[Any] | None = None
        """The process attributes that CRIU does not restore, as received from the source."""
        self.uses: dict[int, str] = {}
        """The CPU features that each process may be using, by in-cell PID."""
        self.held: HeldFiles | None = None
        """The guest's pinned open files. None for a checkpoint, whose files the home agent verifies."""
        self.sockets: list[dict[str, Any]] = []
        """The network socket state that CRIU does not restore, as received from the source."""
        self._moving = False

    @property
    def img(self) -> str:
        """The image directory."""
        return str(self.work / "img")

    # -- receiving -------------------------------------------------------------------------------------------------------------

    async def _receive_guest(self) -> None:
        self._begin()
        self._work = workdir.make_on_disk(self.mid, self.facts.rss)
        try:
            self._agent = AgentLink(await agent_link.connect(self.home, self.request, kind="keeper"))
        except (OSError, EOFError, TimeoutError) as e:
            raise MigError(f"{self.node.name} cannot reach the home agent: {describe(e)}") from e
        await self._send(Prepared(no_pager="it is stored", restores=RESTORES, network="", pins=True, rings=io_uring.STORES))
        head = self._expect(await wire.arecv(self.conn), Images)
        await receive_images(self.conn, head.files, self.img)
        if reasons := await self.agent.refused(self.img, stores=True):
            raise MigError(f"{self.node.name} does not store what it was sent: it is not what was agreed", reasons=reasons)
        self.rest = {int(k): bytes(v) for k, v in head.rest.items()}
        self.settings, self.uses, self.sockets = head.settings, head.uses, head.sockets
        images.forget_sizes(self.img)
        self.held = await asyncio.to_thread(HeldFiles, self.img, self.facts)
        await self._send(Ready())
        self._expect(await wire.arecv(self.conn), Go)
        await reach(Fault.BEFORE_RUNNING)
        self.journal.write(RUNNING)  # accepted: from here on the images are the guest
        await self._answer_go()

    # -- waiting on disk -------------------------------------------------------------------------------------------------------

    async def _supervise(self) -> None:
        self.row.state, self.row.since = "stored", time.time()
        each = {p: a for p, text in self.uses.items() if (a := Abilities.from_text(text)) is not None}
        uses, addresses = together(each).text if each else self.facts.uses, {local[0] for _, local, _ in opened_paths.sockets(self.img)}
        bound, has_locks = opened_paths.bound(self.img), bool(images.locks(self.img))
        stored = home.Stored(uses=uses, connected=self.facts.connected, bound=bound, addresses=sorted(addresses), has_locks=has_locks)
        await self.tell_agent(stored)
        self.watchers.start()
        self._tasks.spawn(self._read_agent())
        self._tasks.spawn(self._await_source_ack())
        await self.over.wait()

    async def _read_agent(self) -> None:
        try:
            while not self.over.is_set():
                m = await self.agent.receive()
                if m.get("op") == departure.Move.op:
                    order = departure.Move.from_map(m)
                    self._tasks.spawn(self._answered(order, self._move(order)))
                elif m.get("op") == home.Kill.op:
                    self.over.set()
        except (EOFError, OSError) as e:
            if not self.over.is_set():
                log.error("the home agent is gone (%s), and the guest with it", e or type(e).__name__)
            self.over.set()

    # -- moving on -------------------------------------------------------------------------------------------------------------

    async def _move(self, order: departure.Move) -> None:
        """Move the stored guest to the node that the agent names, with this keeper as the source."""
        to = order.to
        what = f"{self.row.comm} ({self.row.pid}) could not be brought to {to.name}"
        if self._moving:
            await self._not_moved(CannotMove(f"{what}: it is already being moved"))
            return
        source = self._source(Destination(to), order.request)
        self._moving, self.row.state = True, "moving"
        runner = Runner(source, list(PLAN), progress=self._progress, doubt=self._doubt)
        try:
            result = await runner.run(order.timeout)
        finally:
            self._moving, self.row.state = False, "stored"
        self.committed = result.outcome is Outcome.ARRIVED
        await source.settled(result.outcome)
        if result.outcome is not Outcome.ARRIVED:
            await self._not_moved(as_error(result, what, self.node.name, left="stored"))
            return
        await self.tell_agent(departure.Moved(ok=True, result=source.moved()))
        await source.serve()
        self.over.set()

    def _source(self, dest: Destination, request: dict[str, Any]) -> StoredSource:
        return StoredSource(self, dest, request)


class StoredSource:
    """The actions (:class:`mig.migration.runner.Actions`) of one move of a stored guest to ``dest``."""

    def __init__(self, stored: StoredKeeper, dest: Destination, request: dict[str, Any]) -> None:
        self.stored, self.dest, self.request = stored, dest, request
        self.mid = HomesPart.from_map(request).mid
        self.journal = Journal(self.mid, "source")
        self.bytes = 0
        self.cpu_before, self.cpu_there = procfs.cpu_s(os.getpid()), 0.0

    async def do(self, step: Step) -> None:
        """Do one step of the plan."""
        match step:
            case Step.ASK:
                me = pidfd.identity(os.getpid())
                to = dataclasses.asdict(self.dest.node)
                self.journal.write(BEGIN, pid=self.stored.facts.pid, keeper=me.pid, keeper_start=me.start, to=to)
                facts = self.stored.facts
                if facts.compares and facts.device and not facts.connected:
                    self.request["saves"] = True  # at home, too, it gets a mount, which can have its device number
                self._must_have_network(await self._ask())
                if facts.compares and self.dest.device != facts.device:
                    raise CannotMove(f"on {self.dest.node.name} its files cannot have the same device number", reasons=facts.compares)
                for s in self.stored.settings or ():
                    if s.get("rings"):
                        io_uring.must_suit(self.dest.rings, s["ring_places"], self.dest.node.name)
                    if s.get("keys") or s.get("keyed"):
                        self.dest.check_protection_keys()
            case Step.SHIP:
                if self.stored.held is not None:
                    await asyncio.to_thread(self.stored.held.keep_old)
                if error := (await self.stored.ask_agent(departure.Expire(), departure.Expired)).error:
                    raise MoveFailed(error)
                kept = self.stored
                self.bytes = await self._ship(rest=kept.rest, settings=kept.settings, uses=kept.uses, sockets=kept.sockets)
            case Step.RESTORE:
                await self.dest.ready()
            case Step.VERIFY:
                if self.stored.held is not None:
                    await asyncio.to_thread(self.stored.held.verify)
                self.dest.verify()
            case _:
                raise AssertionError(step)

    def _must_have_network(self, answer: Prepared) -> None:
        if self.stored.facts.connected and (why := answer.network or ("" if answer.pins else "an older version runs there")):
            raise CannotMove(f"{self.dest.node.name} cannot take it", reasons=[f"it has network sockets, which need home's network: {why}"])

    async def _ask(self) -> Prepared:
        await self.dest.ask_for_cell(self.request | SourcesPart(facts=self.stored.facts).to_map())
        return await self.dest.prepared()

    async def _ship(self, **head: Any) -> int:
        return await self.dest.ship(self.stored.img, **head)

    async def serve(self) -> None:
        """Serve memory to the new host after the move. A stored guest has none left to serve."""

    async def undo(self, step: Step) -> None:
        """Undo one step. Only the destination needs an abort, because the images are unchanged."""
        if step is Step.ASK:
            await self.dest.abort()

    async def write_commit(self) -> None:
        """Write the commit record, after which the destination's copy may run."""
        self.journal.write(COMMIT)

    async def send_go(self) -> None:
        """Send GO and wait for the destination's RUNNING."""
        self.cpu_there = (await self.dest.go(signals=self.stored.late_signals or None)).cpu_ms / 1000

    async def ask_destination(self) -> str:
        """Ask the destination's node for the outcome of this move."""
        return await self.dest.ask(self.mid)

    def ahead(self) -> float:
        """Return 0, because a stored guest has no pre-copy phase."""
        return 0.0

    def moved(self) -> MoveResult:
        """Return the statistics of the completed move, other than its timings."""
        cpu = procfs.cpu_s(os.getpid()) - self.cpu_before + self.cpu_there
        return {"bytes": self.bytes, "rounds": 0, "mode": "full", "mode_why": "it was stored", "cpu_ms": round(cpu * 1e3)}

    async def settled(self, outcome: Outcome) -> None:
        """Record the outcome, confirm an arrival to the destination, and delete the journal."""
        self.journal.conclude(ARRIVED if outcome is Outcome.ARRIVED else ROLLED_BACK)
        if outcome is Outcome.ARRIVED:
            await self.dest.known(self.mid)
        self.journal.forget()
        self.dest.close()
