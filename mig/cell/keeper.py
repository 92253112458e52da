"""``python -m mig.cell.keeper --conn N --request M``: the keeper of one cell, started by the destination's omdiscd for one move.

It prepares the cell while the process still runs at its source, restores it up to the barrier, and after GO lets it run and stands
between it and its home agent.  When the guest moves on, the keeper is the source of that move (:mod:`mig.cell.host_source`).

Destination's side of the promise "at most one copy runs": the copy stands in a frozen cgroup until GO; everything else (an end of the
connection, an error, any other word) kills it and leaves a tombstone, so that it can never start late.
"""

from __future__ import annotations

import argparse
import asyncio
import contextlib
import dataclasses
import json
import logging
import os
import signal
import socket
import sys
import threading
import time
from functools import partial

from mig import faults, logs, paths, patience, wire
from mig.agent.watchers import Reply
from mig.cell import agent_link, snapshot, standstill
from mig.cell.agent_link import AgentLink
from mig.cell.arriving import Arriving
from mig.cell.brought_home import BroughtHome
from mig.cell.cell import Exited, Stopped
from mig.cell.guest import Guest
from mig.cell.host_source import HostSource, look
from mig.cell.house import House, cell_cgroup
from mig.cell.keeping import KeeperBase, made
from mig.cell.lease import Lease
from mig.cell.network import CellNetwork
from mig.cell.positions import Positions
from mig.cell.proxies import Proxies
from mig.cell.services import Services
from mig.cell.shared import Shared
from mig.cell.stored import Stored
from mig.cpu import abilities
from mig.cpu.abilities import Abilities
from mig.cpu.programs import Stay, together
from mig.criu import images, layout, pipe_data, rehearsal, rings
from mig.criu.agreed import Agreement, objections, warm_up
from mig.criu.credentials import Withheld
from mig.criu.settings import Settings
from mig.deputy import writes
from mig.errors import CannotMove, MigError, MoveFailed
from mig.faults import Fault, reach
from mig.homefs import mount
from mig.kernel import libc, priority, procfs
from mig.kernel.cgroup import leave_unit
from mig.messages import home, keeper_orders, pager
from mig.messages.keeper_orders import End, Shelve, Shelved, Unshelve
from mig.messages.message import read
from mig.messages.moving import Ahead, Connections, Failed, Fill, Filled, Go, Images, KeepersRequest, LookedUp, LookUp, Prepared, Ready
from mig.messages.watching import Costs, Look, Looked
from mig.migration import workdir
from mig.migration.journal import ABORTED, RUNNING
from mig.migration.machine import Outcome, Step
from mig.migration.peer import RESTORES, Destination, receive_images
from mig.migration.runner import Runner, as_error, describe
from mig.model import MoveResult, NodeInfo
from mig.network import carried, sockets
from mig.network import cell as cells
from mig.tasks import lasting
from mig.trust import links
from mig.unforeseen import failure

log = logging.getLogger(__name__)


class Keeper(KeeperBase):
    """Owner of one cell."""

    def __init__(self, conn: socket.socket, request: KeepersRequest, node: NodeInfo) -> None:
        super().__init__(conn, request, node)
        self.mode = request.kind
        self.withheld = Withheld(request.withhold)
        self.agreed = dataclasses.replace(
            Agreement.of(self.facts, root_allowed=request.root_allowed), withheld=self.withheld.gids
        )  # fmt: skip
        self._house: House | None = None
        self.proxies = Proxies(self.facts.externals, self.mode)
        self._guest: Guest | None = None
        self.shared = Shared()
        self.memory = Arriving(request.memory_source, self.row, self.over, self._memory_whole)
        self.positions: Positions | None = None
        self._clocks = (0, 0)
        self._to_network: socket.socket | None = None
        self._namespace: cells.Namespace | None = None
        self._network: CellNetwork | None = None
        self.settings = Settings()
        self._no_network = ""
        self._connects = False
        self._stay: Stay | None = None
        self._moving: Runner | None = None
        self._source: HostSource | None = None  # of the present move, or the last one
        self._shelved = False  # frozen by order: this node has left the pool, and nobody took the guest
        self._before = "running"
        self.held = False
        self._without_files = False
        self.holding = False

    @property
    def house(self) -> House:
        """The cell, and what stands around it."""
        return made(self._house, "cell")

    @property
    def network(self) -> CellNetwork:
        """The cell's network."""
        return made(self._network, "network")

    @property
    def guest(self) -> Guest:
        """The processes in it."""
        return made(self._guest, "guest")

    # -- preparing: before the loop that serves, because the cell is forked ----------------------------------------------------

    def prepare(self) -> None:
        """Everything that can be done while the process still runs at its source; raises :class:`MigError`."""
        self._begin()
        libc.unshare(libc.CLONE_NEWNS)
        libc.mount("none", "/", None, libc.MS_REC | libc.MS_PRIVATE)
        warm_up()
        self._work = workdir.make(self.mid, "destination", self.facts.rss)
        asyncio.run(self._connect_home())
        files = mount.connect(*self.request.files, self.request.token, dial=self._dial) if self.mode == "remote" else None
        self.memory.start(self.work / "img", cell_cgroup(self.mid))
        # processes of different rights share what this kernel knows of names; an older home leaves some permissions to it
        alike = self.facts.groups is not None and not self.facts.rights.caps
        checked = not alike or not self.request.home_decides
        namespace = self._namespace
        self._house = House(
            self.mid, self.mode, self.facts, self.work, files, self.proxies, self._clocks, checked=checked, used=self.request.used,
            network=namespace.fd if namespace is not None else -1,
        )  # fmt: skip
        connect = partial(agent_link.connect, self.home, self.request, kind="channel", id=home.TUNNEL)
        device, lent = (namespace.device, self.request.network) if namespace is not None else (-1, None)
        join = partial(self.ask_agent, home.Speaks(), home.Joined)
        self._network = CellNetwork(device, self.house.cell.init_pid, lent, connect, join)
        if namespace is not None:
            namespace.close()
        if self.request.taken is not None:  # some of the ports may be its own, which CRIU must find free
            self._network.placeholders.have(self.request.taken, ports=not self.facts.connected)
        if self._to_network is not None:
            self._network.carry(self._to_network)

    async def _connect_home(self) -> None:
        """Connect to the agent: one link, and one connection for each external."""
        await reach(Fault.BEFORE_PREPARE)
        try:
            self._agent = AgentLink(await agent_link.connect(self.home, self.request, kind="keeper"))
            self._clocks = await self.agent.compare_clocks()
            for e in self.facts.externals:
                self.proxies.connected(e, await agent_link.connect(self.home, self.request, kind="channel", id=e.id))
            if self.home.id == self.node.id:
                await self._ask_home()
            if self.mode == "remote":
                self._namespace, self._no_network = cells.take(self.request.network)
            if self._namespace is not None and self.facts.connected:
                self._to_network = await agent_link.connect(self.home, self.request, kind="channel", id=home.TUNNEL)
        except (OSError, EOFError, TimeoutError) as e:
            why = f"{self.node.name} cannot reach the home agent at {self.request.agent[0]}: {describe(e)}"
            raise MigError(why, hint="is the network between the nodes cut one way?") from e

    async def _ask_home(self) -> None:
        """The real ends of what was proxied, and who the process was when it left: asked of the agent, as a host could say anything."""
        ends = await self.agent.talk(home.AskEnds(), home.Ends)
        self.proxies.take_real_ends(ends.pid, ends.fds)
        self.agreed = dataclasses.replace(
            self.agreed, uids=frozenset(ends.uids), gids=frozenset(ends.gids), rights=ends.rights, root_allowed=0 in ends.uids
        )

    def _dial(self, addr: str, port: int) -> socket.socket:
        return links.dial(self.home.id, addr, port, lasting=True)

    # -- the move --------------------------------------------------------------------------------------------------------------

    async def _take_in(self) -> None:
        """Say prepared, and restore the guest up to the barrier; it runs on when the source says so."""
        cell = self.house.cell
        self._lease = Lease(cell.guest_cgroup, self._clocks[0], lambda: self.held or self._shelved)
        shim = not layout.shim_problem()
        # only in a network of the cell's own, of which home lets out nothing but what is the guest's, may a source name any connection
        self._connects = shim and self.network.is_homes
        prepared = Prepared(
            took_ms=round(self.house.took_ms, 1), no_pager=self.memory.no_pager, restores=RESTORES, network=self._no_network,
            rings=rings.places(), shares=shim, looks_up=self.mode == "remote", connects=self._connects,
        )  # fmt: skip
        await asyncio.to_thread(self.house.read_ahead)
        await self._say(prepared)
        img = str(self.work / "img")
        self._rehearse(img)
        helpers, in_cell = procfs.tree(os.getpid()), cell.processes()
        head = self._due(await self._before_images(f"/proc/{cell.init_pid}/root", in_cell), Images)
        if head.connections != cell.connections:
            raise wire.WireError(f"{cell.connections} connections have come, and the images lack {head.connections}")
        t0 = time.monotonic()
        priority.group_high(in_cell)
        await receive_images(self.conn, head.files, img)
        t1 = time.monotonic()
        await self._as_agreed()
        t2 = time.monotonic()
        if self.house.must_ask:
            self.house.look_up([*layout.OWN_FILES, *(f.name for f in images.list_files(img))])
        await reach(Fault.BEFORE_RESTORE)
        rest = {int(k): bytes(v) for k, v in head.rest.items()}
        self.settings = Settings.from_wire(head.settings)
        if lazy := await self.memory.lay_out(head.lacking, self._memory_lost):
            images.no_huge_pages(self.work / "img")
        locks = await self._brought_home()
        alternatives = self.proxies.settle(rest, await self._busy())
        await cell.restore(alternatives, lazy=lazy, shared=self.shared.whole(head.shared), same_mapped=head.same_mapped)
        self.shared.close()
        if self.house.files is not None:
            self.house.files.hold()
        await self.memory.restored()
        cell.guest_cgroup.freeze()  # the barrier: guest and CRIU stand still together, whatever dies now
        self._guest = Guest(cell)
        if head.sockets:
            carried.apply([carried.Rest.from_map(r) for r in head.sockets], {n: p for p, n in self._guest.numbers().items()})
        await reach(Fault.AT_BARRIER)
        await self._say(Ready(images_ms=round((t1 - t0) * 1e3, 1), restore_ms=round((time.monotonic() - t2) * 1e3, 1)))
        # while the source commits: what does not fail, or only with the connection to home
        self.settings.apply(self.guest.pids(), at_home=self.mode == "home", trusted=self.agreed.root_allowed)
        if self.house.start_times is not None:
            self.house.start_times.tell(self.settings.starts())
        self._note_cpu({int(p): str(text) for p, text in head.uses.items()})
        self.positions = Positions(self.facts.shared_files, self.guest.pids())
        self.services = Services(self.house.root, partial(agent_link.connect, self.home, self.request), self.proxies, self.guest)
        self.proxies.start(self.guest, cell.tty_masters)  # terminals are as CRIU set them; nothing flows before home attaches
        word = await wire.arecv(self.conn)
        if word.get("op") == Fill.op:
            word = await self._fill()
        self._due(word, Go)
        await reach(Fault.BEFORE_RUNNING)
        if self.request.leased:
            await self._lease.begin(self.agent)
        self.journal.write(RUNNING)  # accepted: from here on only its own end stops the guest
        self.network.go()  # before home hears of it, and sends what has waited there
        cell.dismiss()
        await self.tell_agent(home.Accepted())  # before it does anything that cannot be done twice
        locks.take(self.guest.pids())
        inside = self.settings.inner or locks.inner
        cell.thaw_criu() if inside else cell.guest_cgroup.thaw()
        await self.memory.push()
        await cell.released()
        if inside:
            locks.take_inside(self.guest.pids())
            self.settings.apply_inside(self.guest.pids(), cell.guest_cgroup.thaw)
        locks.close()
        await self._answer_go(self.guest.pid, helpers)

    def _rehearse(self, beside: str) -> None:
        """See :mod:`mig.criu.rehearsal`."""
        with contextlib.suppress(OSError), rehearsal.images(beside) as img:  # without room the images will not come either
            objections(img, self.agreed)
            Settings.from_wire([{"tid": rehearsal.PID}]).starts()

    async def _before_images(self, root: str, in_cell: list[int]) -> wire.Map:
        """What comes while the process still runs at its source, or has just been frozen; returns the first word that is something else."""
        while True:
            match read(word := await wire.arecv(self.conn), Ahead, LookUp, Connections):
                case Ahead() as part:
                    await self.shared.take(self.conn, part, root)
                case LookUp(names=names, mapped=mapped):
                    await asyncio.to_thread(self.house.know, [*layout.OWN_FILES, *names])
                    if self.mode == "remote" and self.request.opens_ahead:
                        await self.house.cell.open(mapped)
                    await self._say(LookedUp())
                case Connections(each=each) if self._connects:
                    priority.group_high(in_cell)
                    await self.house.cell.connect(each)
                case _:
                    return word

    def _note_cpu(self, brought: dict[int, str]) -> None:
        """It stands here as it came: from now on it may find out what this CPU can do."""
        if (cpu := abilities.here()) is not None:
            # an older source tells nothing, and was let send here what runs on the same CPU
            all_of_it = Abilities.from_text(self.facts.uses) or cpu.started
            self._stay = Stay(cpu)
            self._stay.arrived({p: Abilities.from_text(brought.get(n, "")) or all_of_it for p, n in self.guest.numbers().items()})
            self.used()

    def uses(self) -> dict[int, Abilities]:
        """What each process of the guest may use of a CPU by now; empty where that cannot be found out."""
        return self._stay.uses(self.guest.pids()) if self._stay is not None else {}

    def used(self) -> str:
        """The same of all of them together, as it is told; "" where that cannot be found out."""
        if uses := self.uses():
            self.row.uses = together(uses).text
        return self.row.uses

    async def _brought_home(self) -> BroughtHome:
        """Its locks, where they are to be those of processes of this node."""
        img = str(self.work / "img")
        if self.mode != "home" or not images.locks(img):
            return BroughtHome()
        return BroughtHome(img, (await self.agent.talk(home.AskLocks(), home.Locks)).locks)

    async def _fill(self) -> wire.Map:
        """Fetch all memory while the copy stands at the barrier; returns the source's next word, which may come before that."""
        word = asyncio.ensure_future(wire.arecv(self.conn))
        if await self.memory.fill(word):
            await self._say(Filled())
        return await word

    async def _as_agreed(self) -> None:
        """Raises :class:`MigError` when the images are not what was admitted: then CRIU does not see them."""
        reasons = objections(self.work / "img", self.agreed)
        if self.mode == "home" and not reasons and not self.agreed.root_allowed:
            reasons = await self.agent.refused(self.work / "img")
        if reasons:
            raise MigError(f"{self.node.name} does not restore what it was sent: it is not what was agreed", reasons=reasons)
        self.withheld.take(self.work / "img")

    def _memory_whole(self, report: pager.All) -> None:
        self._tasks.spawn(self.tell_agent(home.Memory(**vars(report))))

    def _memory_lost(self, why: str) -> None:
        """What has not arrived never will: a guest that went on would read zeros, so it ends."""
        if self.over.is_set() or self._house is None:
            return
        if self.row.state == "moving" and not self.row.host_pid:
            log.error("before the resume: %s", why)
            self._house.end()  # the restore, or the barrier, ends with it, and the move is given up
            self.conn.close()
            return
        log.error("memory is lost: %s; the guest is ended", why)
        self._tasks.spawn(self._end_lost(why))

    def _watch_files(self, files: mount.FuseMount, loop: asyncio.AbstractEventLoop) -> None:
        """In a thread: the connection to home's files has ended, and who needs them waits, perhaps the loop as well."""
        files.wait_down()
        while self.row.state in ("moving", "in-doubt") and (self._moving is None or self._moving.machine.committed):
            time.sleep(0.05)  # perhaps it is elsewhere by then
        if not (self.over.is_set() or self.holding):
            self._without_files = True
            self.house.cell.doom()
            files.release()
            loop.call_soon_threadsafe(lambda: self._tasks.spawn(self._end_without_files()))

    async def _end_without_files(self) -> None:
        if self._moving is not None:
            self._moving.cancel("home's files cannot be reached any more")
        log.error("home's files cannot be reached any more; the guest is ended")
        await self._end_lost(f"the connection of {self.node.name} to the files of {self.home.name} has ended")

    async def _end_lost(self, why: str) -> None:
        await self.tell_agent(home.Lost(why=why))
        await self.watchers.event(
            t=time.time(), kind="lost", pid=self.facts.pid, comm=self.facts.comm, home=self.home.name, outcome="lost", reason=why
        )
        self.over.set()

    async def _busy(self) -> list[int]:
        """At home: outputs of which the agent still holds bytes that a slow reader has not taken.  It hears what comes in named pipes."""
        if self.mode != "home":
            return []
        return (await self.agent.talk(home.AskBusy(unread=pipe_data.unread(self.work / "img")), home.Busy)).busy

    def _end_copy(self) -> None:
        try:
            if self.mode == "home" and self._guest is not None:  # its connections go on elsewhere
                for s in sockets.of_tree(self._guest.pids()).values():
                    s.silence()
        finally:
            if self._house is not None:
                self._house.end()

    # -- the guest's life ------------------------------------------------------------------------------------------------------

    async def _keep(self) -> None:
        self.row.state, self.row.host_pid, self.row.since = "running", self.guest.pid, time.time()
        self.row.hold_until = self.row.since + self.request.hold_s
        if self.positions is not None:
            self._tasks.spawn(asyncio.to_thread(self.positions.put_away))
        away = self.mode == "remote"  # home's questions about mapped memory, and its orders about its sockets
        proxied = sorted(self.proxies.proxied)
        await self.tell_agent(home.Running(host_pid=self.guest.pid, proxied=proxied, answers=away, offers=away, saves=away or None))
        if self.request.leased:
            self._tasks.spawn(self._lease.watch())
        self._tasks.spawn(self._read_agent())
        self.memory.news()  # what was fetched before it ran
        self.watchers.start()
        self._tasks.spawn(self._guest_events())
        if self.house.files is not None:
            watch = threading.Thread(target=self._watch_files, args=(self.house.files, asyncio.get_running_loop()), daemon=True)
            watch.start()
        self._tasks.spawn(self._source_knows())
        self._tasks.spawn(lasting(self._report, 1.0))
        self._tasks.spawn(self.network.watch())
        await self.over.wait()
        self.services.close()
        self.house.end()

    async def _guest_events(self) -> None:
        async for e in self.house.cell.events():
            match e:
                case Exited() if self.over.is_set() or self.holding:
                    return  # it has moved on: what ended is the frozen copy that it left
                case Exited(status=status):
                    await self.proxies.finish()
                    at = self.positions.read() if self.positions is not None else {}
                    await self.tell_agent(home.Exit(status=status, positions=at))
                    self.over.set()
                    return
                case Stopped(sig=sig):
                    self.row.state = "stopped"
                    await self.tell_agent(home.Stopped(sig=sig))
                case _:
                    self.row.state = "running"
                    await self.tell_agent(home.Continued())
        if not (self.over.is_set() or self.holding or self._without_files):
            await self._end_lost(f"its cell on {self.node.name} was killed")

    async def _report(self) -> None:
        while True:
            cpu, self.row.rss = self.guest.usage()
            self.row.cpu_s = self.facts.cpu_s + cpu
            self.used()
            self.row.stands = f"its home {self.home.name} is silent, or may not let it run: see mosps there" if self._lease.stands else ""
            await self.tell_agent(home.Stats.from_map(vars(self.row)))
            await asyncio.sleep(1)

    # -- the home agent --------------------------------------------------------------------------------------------------------

    async def _read_agent(self) -> None:
        try:
            while True:
                match read(await self.agent.receive(), *home.FROM_AGENT):
                    case home.Signal(sig=sig, group=group):
                        self.guest.signal(sig, group=group)
                    case home.Kill():
                        self.over.set()
                    case home.Elsewhere():
                        if self._source is not None:
                            self._source.hear_of_copy()
                    case home.MayRun(until=until):
                        if self._lease.renew(until):
                            self._tasks.spawn(self._lease.watch())
                    case home.Foreground(on=on):
                        await self.house.cell.set_foreground(on)
                    case home.Move() as order:
                        self._tasks.spawn(self._answered(order, self._move(order)))
                    case home.Save() as order:
                        self._tasks.spawn(self._answered(order, self._save(order)))
                    case home.Look():
                        self._tasks.spawn(self._tell_facts())
                    case home.Offer() as offer:
                        self._tasks.spawn(self.services.offer(offer, self.tell_agent))
                    case home.Mapped() | home.StandStill() as question:
                        self._tasks.spawn(standstill.answer(self.guest, question, self.tell_agent, stands=self.held))
                    case home.Network(network=lent):
                        self.network.change(lent)
                    case home.InUse(taken=taken):
                        self._tasks.spawn(self.services.follow(self.network.placeholders, taken))
                    case home.AskBound(protocol=protocol, local=local):
                        address = sockets.who_has(self.guest.pid, protocol, local)
                        await self.tell_agent(home.Bound(protocol=protocol, local=local, address=address))
        except (EOFError, OSError) as e:
            if self.over.is_set() or self.holding:
                self.over.set()
                return
            # without its home agent the guest has no files, terminal or exit status any more
            log.error("the home agent is gone (%s): the guest is ended", e or type(e).__name__)
            await self.watchers.event(
                t=time.time(), kind="lost", pid=self.facts.pid, comm=self.facts.comm, home=self.home.name, outcome="lost",
                reason=f"the home agent on {self.home.name} is gone; its guest was ended",
            )  # fmt: skip
            self.over.set()

    async def _order(self, m: wire.Map, reply: Reply) -> None:
        """Orders of this node's omdiscd: to stand still, to go on, to say what a move would meet."""
        match read(m, *keeper_orders.ORDERS):
            case Shelve() | Unshelve() as order:
                await self._shelve(isinstance(order, Shelve))
                await reply(Shelved(on=self._shelved))
            case End():
                log.warning("the guard of %s goes on with the guest: this copy is ended", self.home.name)
                self.over.set()
            case Look():
                await reply(Looked(facts=(await look(self)).to_map()))
            case _:
                await super()._order(m, reply)

    def let_go_on(self) -> None:
        """The guest was let go on: not beyond what its home allows, nor where it was frozen meanwhile."""
        if self._shelved:
            self.house.cell.guest_cgroup.begin_to_freeze()
        self._lease.look()

    async def _shelve(self, on: bool) -> None:
        """Freeze the guest where it is, or let it go on.  Not in the middle of a move, which has its own freeze; that of a checkpoint is
        soon over."""
        while self.held and self._moving is None and not (self.holding or self.over.is_set()):
            await asyncio.sleep(0.01)
        if self._moving is not None or self.holding or self.over.is_set() or on == self._shelved:
            return
        group = self.house.cell.guest_cgroup
        if on:
            await writes.freeze(group)
            self._before = self.row.state
        else:
            group.thaw()
        self._shelved = on
        await self._tell_shelved()
        if on and self.memory.done:
            await asyncio.to_thread(self.guest.page_out)

    async def _tell_shelved(self) -> None:
        self.row.state = "frozen" if self._shelved else self._before
        await self.watchers.changed()
        await self.tell_agent(home.Shelved(on=self._shelved, state=self.row.state))

    # -- moving on -------------------------------------------------------------------------------------------------------------

    async def _tell_facts(self) -> None:
        """Somebody at home asks what a move would meet."""
        await self.tell_agent(home.Looked(facts=(await look(self)).to_map()))

    async def _save(self, order: home.Save) -> None:
        """The agent wants a checkpoint: the images hold all memory, so it has to be here."""
        if await self.memory.wait(patience.SAVED() / 2):
            await self.tell_agent(await snapshot.take(self, order))
        else:
            why = f"no checkpoint of {self.facts.comm} ({self.facts.pid}) was taken: its memory has not all arrived on {self.node.name} yet"
            await self.tell_agent(home.Saved(number=order.number, error=MoveFailed(why).to_wire()))

    async def _move(self, order: home.Move) -> None:
        """The agent wants the guest elsewhere: be the source of that move."""
        to, timeout = order.to, order.timeout
        patience.meet(to.patience)
        what = f"{self.facts.comm} ({self.facts.pid}) could not be moved to {to.name}"
        if self._moving is not None:
            await self._not_moved(CannotMove(f"{what}: it is just being moved"))
            return
        if not self.memory.done:  # one that moves on serves from one place only
            self._progress("its memory is still arriving")
            if not await self.memory.wait(timeout):
                await self._not_moved(MoveFailed(f"{what}: its memory has not all arrived here yet; still running on {self.node.name}"))
                return
        began = time.monotonic()
        self.row.state = "moving"
        await self.watchers.changed()  # omdiscd gives it the CPU that the move takes, also where the host is busy
        source = self._source = HostSource(self, Destination(to), order.request, order.memory)
        runner = self._moving = Runner(source, list(Step), progress=self._progress, doubt=self._doubt)
        try:
            result = await runner.run(timeout, stretch=order.stretch)
        finally:
            self._moving = None
        self.committed = result.outcome is Outcome.ARRIVED
        await source.settled(result.outcome)
        if result.outcome is not Outcome.ARRIVED:
            await source.close()
            self.row.state = "running"
            if self._shelved:  # the roll-back may have thawed it
                await writes.freeze(source.group)
                await self._tell_shelved()
            await self.watchers.changed()
            await self._not_moved(as_error(result, what, self.node.name))
            return
        moved: MoveResult = {**result.times(), **source.moved()}
        log.info("moved on to %s: %s", to.name, moved)
        await self.tell_agent(home.Moved(ok=True, result=moved))
        if not source.store:
            total = round((time.monotonic() - began) * 1e3, 1)
            await self.watchers.tell(Costs.from_map({"total_ms": total, "rss": self.row.rss, **moved}))
        await self._hold(source)
        self.over.set()

    async def _hold(self, source: HostSource) -> None:
        """The guest has gone on: its frozen copy here holds the memory until the next host has all of it."""
        self.holding = True
        self.row.state = "holding"
        if source.finishes:
            self.network.deafen(False)
        self.proxies.close()
        try:
            moved = await source.carrier.serve()
            await self.tell_agent(home.Memory(bytes=source.bytes + moved.bytes))
        except MigError as e:
            log.error("%s", e.message)
        if source.finishes:
            # from this cell, where nothing else is left of it
            await asyncio.to_thread(source.group.kill)
            await self.network.finish()
        await source.close()

    def close(self) -> None:
        """Leave nothing behind but the journal."""
        self.proxies.close()
        if self.positions is not None:
            self.positions.close()
        self.memory.close()
        self.shared.close()
        if self._network is not None:
            self._network.close()
        if self._house is not None:
            self._house.close()
        super().close()


def main() -> int:
    """Run one keeper from the request to the end of its guest's stay."""
    p = argparse.ArgumentParser(prog="mig-keeper", description="keeper of one guest's cell (started by omdiscd)")
    p.add_argument("--conn", type=int, required=True, help="descriptor of the source's connection")
    p.add_argument("--request", type=int, required=True, help="descriptor with the prepare message")
    a = p.parse_args()
    faults.enabled = os.environ.get("MIG_FAULTS") == "1"
    leave_unit()
    priority.ordinary()
    paths.make_run_dirs()
    with os.fdopen(a.request, "rb") as f:
        f.seek(0)
        request = KeepersRequest.from_map(wire.loads(f.read()))
    logs.to_stderr(who=f"keeper {request.facts.pid}")
    logs.about(request.mid)
    patience.meet(request.patience)
    conn = socket.socket(fileno=a.conn)
    os.set_inheritable(a.conn, False)
    signal.signal(signal.SIGPIPE, signal.SIG_IGN)
    links.start()  # before the mount namespace of our own, which it would keep alive
    node = NodeInfo.from_map(json.loads(os.environ["MIG_NODE"]))
    if request.store:
        asyncio.run(Stored(conn, request, node).serve())
        return 0
    keeper = Keeper(conn, request, node)
    try:
        keeper.prepare()
    except Exception as e:
        log.exception("the cell could not be prepared")
        error = e if isinstance(e, MigError) else failure("it could not prepare a cell", e)
        keeper.journal.conclude(ABORTED)
        conn.setblocking(True)
        with contextlib.suppress(OSError):
            wire.send(conn, **Failed(error=error.to_wire()).to_map())
        keeper.close()
        return error.exit_code
    asyncio.run(keeper.serve())
    return 0


if __name__ == "__main__":
    sys.exit(main())
