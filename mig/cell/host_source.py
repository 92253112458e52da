"""A later move's source: the guest lives in a cell here and goes on to another node, or home.

Implements :class:`mig.migration.runner.Actions`.  Memory goes straight to the next host; the home agent holds input meanwhile and
re-points the channels afterwards.
"""

from __future__ import annotations

import asyncio
import contextlib
import dataclasses
import logging
import os
import random
from collections.abc import Iterable
from typing import Any, Protocol, TypeVar

from mig import logs, timeouts
from mig.cell.criu_crash import Harm
from mig.cell.guest import Guest
from mig.cell.prepared_cell import House
from mig.cell.resources.network import CellNetwork
from mig.cell.resources.proxies import Proxies
from mig.cell.resources.services import Services
from mig.cell.restore import locks
from mig.cell.restore.file_offsets import Positions
from mig.cell.write_back import write_back
from mig.cpu.features import Abilities
from mig.criu import images, pipe_data
from mig.criu.credentials import Withheld
from mig.criu.process_attrs import Settings
from mig.deputy import release_locks, restart_syscalls
from mig.errors import CannotMove, MoveFailed
from mig.homefs.client import prefetch
from mig.inspect import sockets
from mig.inspect.facts import gather
from mig.kernel import filelocks, pidfd, procfs
from mig.kernel.cgroup import Cgroup
from mig.memory.modes import LEAVING
from mig.messages import home
from mig.messages.file_server import Original
from mig.messages.message import Message
from mig.messages.migration import HomesPart
from mig.migration import home_locks, robust_locks
from mig.migration.journal import BEGIN
from mig.migration.machine import Outcome, Step
from mig.migration.peer import Destination
from mig.migration.source import Changed, SourceBase
from mig.model import GuestState, HeldLock, NodeInfo, ProcessFacts
from mig.network import internal, transient_states
from mig.network import sockets as inet
from mig.tasks import all_of

log = logging.getLogger(__name__)

M = TypeVar("M", bound=Message)

_LOOKS = 16
"""Looks at a guest that starts programs all the time, about which something is found that may be gone in a moment."""


class Host(Protocol):
    """What a move away needs of the guest's keeper."""

    mode: str
    """``remote``, or ``home`` where the guest is at home."""
    node: NodeInfo
    home: NodeInfo
    facts: ProcessFacts
    row: GuestState
    proxies: Proxies
    positions: Positions | None
    services: Services
    settings: Settings
    withheld: Withheld
    harm: Harm
    held: bool
    """Whether a move or a checkpoint has the guest stand still, which nobody else may end."""

    @property
    def house(self) -> House: ...
    @property
    def guest(self) -> Guest: ...
    @property
    def network(self) -> CellNetwork: ...
    def uses(self) -> dict[int, Abilities]: ...
    def used(self) -> str: ...
    def let_go_on(self) -> None: ...
    async def tell_agent(self, m: Message) -> None: ...
    async def ask_agent(self, question: Message, answer: type[M]) -> M: ...


async def look(keeper: Host) -> ProcessFacts:
    """The guest as it is now, with everything that speaks against a move from here."""
    then, root = keeper.facts, keeper.guest.pid
    at_home = keeper.mode == "home"
    # a move has its shared memory open, the agent its named pipes, and the deputy what it had
    ours = [os.getpid(), keeper.proxies.agent_pid, *procfs.tree(then.pid)] if at_home else []
    for _ in range(_LOOKS):
        # in a thread: a look at a file of which the guest waits for a page waits too, maybe until we have answered home's questions
        now = await asyncio.to_thread(
            gather,
            root,
            guest=True,
            at_home=at_home,
            known_pipes=keeper.proxies.keys(),
            ignore=ours,
            homes_network=at_home or keeper.network.is_homes,
            other_mounts=keeper.positions.mounts if keeper.positions is not None else (),
        )
        left = _orphans(keeper.house.cell.guest_cgroup, root)
        orphans = [f"process {p} has lost its parent and would be left behind: wait until it has ended" for p in left]
        if not now.passing and not orphans:
            break
        await asyncio.sleep(random.uniform(0.01, 0.05))
    of_home = {e.id: e for e in then.externals}
    for e in now.externals:
        if (home := of_home.get(e.id)) is not None:
            e.shared, e.holders, e.x11 = home.shared, home.holders, home.x11
    return dataclasses.replace(
        now, reasons=[*now.reasons, *orphans], pid=then.pid, start=then.start, boot=then.boot, hostname=then.hostname, ppid=then.ppid,
        device=keeper.house.device, shared_files=then.shared_files, cpu_s=keeper.row.cpu_s, uses=keeper.used(),
        **keeper.withheld.whole(now),
    )  # fmt: skip


def _orphans(group: Cgroup, root: int) -> list[int]:
    """Numbers, as the guest sees them, of processes in its cell that do not descend from its root."""
    strangers = set(group.procs()) - {*procfs.tree(root)}  # looked up afterwards: what is born meanwhile is nobody's stranger
    orphans = []
    for p in strangers:
        with contextlib.suppress(ProcessLookupError):
            if procfs.state(p) not in (None, "Z", "X"):
                orphans.append(procfs.inner(p))
    return sorted(orphans)


def _given_away(names: set[str]) -> Changed:
    return Changed(f"{min(names)} was renamed or replaced at home in the middle of the move", hint="try again")


class HostSource(SourceBase):
    """The actions of one move of ``keeper``'s guest to ``dest``; ``request`` is the agent's part of the prepare message."""

    def __init__(self, keeper: Host, dest: Destination, request: dict[str, Any], memory: tuple[str, int] = ("auto", 0)) -> None:
        asked = HomesPart.from_map(request)
        super().__init__(asked.mid, dest, keeper.house.cell.guest_cgroup, keeper.facts, keeper.guest.pid, keeper.node)
        logs.about(self.mid)
        self.keeper, self.request, self.store = keeper, request, asked.store
        self.wanted = (LEAVING, 0) if self.store else memory
        self.minds_device = not self.store
        self.external_files = keeper.positions.external if keeper.positions is not None else ()
        self.cpu_before = self.cpu_used()
        self.house, self.guest, self.proxies = keeper.house, keeper.guest, keeper.proxies
        self.settings, self.at_home = keeper.settings, keeper.mode == "home"
        self.rest: dict[int, bytes] = {}
        self.misnamed: set[str] = set()
        self.finishes = False
        """Whether connections that it has closed are still busy here."""
        self.keeps, self.kept = False, 0
        """Whether home can put back the names of its sockets, should the copy be given up (an older one does not know), and of how many."""
        self._knows = False

    def cpu_used(self) -> float:
        """As elsewhere, without the guest, which is below us."""
        return procfs.cpu_s(os.getpid(), but=self.group.procs())

    async def do(self, step: Step) -> None:
        """Do one step of the plan."""
        match step:
            case Step.ASK:
                await self._ask()
            case Step.CAPTURE:
                pass  # since its arrival it is in a cgroup of its own
            case Step.PRECOPY:
                await self.precopy()
            case Step.HOLD:
                ports = self.listening()
                hold = home.Hold(ports=ports, quiet=not self.inet)
                self._look_up((await self.keeper.ask_agent(hold, home.Held)).misnamed)
                await self.let_connect(ports)
            case Step.FREEZE:
                self.keeper.held = True
                await self.freeze()
                self.started = self.house.withdraw_start_times(self.targets)
                if (why := self.unfit()) and not self.store:
                    raise MoveFailed(why, hint="try again")
                if self.inet and not self.facts.connected:
                    raise MoveFailed("it connected to the network while the move was prepared", hint="try again")
                if self.inet:
                    await self._hold_network()
            case Step.DUMP:
                await all_of(self._dump(), self._let_finish())
            case Step.DRAIN:
                # not before the dump, which would ask for everything anew, and before the restore, which begins with the last image
                expire = self.keeper.ask_agent(self._expire(), home.Expired)
                expired, self.rest = await all_of(expire, self.proxies.drain())
                self.keeps, self._knows = expired.keeps, expired.knows and self.keeper.mode == "remote" and not self.store
                if given_away := set(expired.misnamed) - self.misnamed:
                    raise _given_away(given_away)
                self._refuse_copies(expired.originals)
                self.house.sync()
            case Step.LOCKS:
                await self._locks()
            case Step.SHIP:
                if self.names and self.keeps:
                    self.kept = (await self.keeper.ask_agent(home.KeepNames(names=self.names), home.NamesKept)).count
                await self.ship(self.rest)
            case Step.RESTORE:
                await self.dest.ready()
            case Step.FILL:
                await self.fill()
            case Step.VERIFY:
                self.verify()
                if self._knows and (given_away := await self._replaced() - self.misnamed):
                    raise _given_away(given_away)

    async def _replaced(self) -> set[str]:
        """Names by which the copy has opened other files than the guest had.  The move needs no home that is silent."""
        try:
            return set((await asyncio.wait_for(self.keeper.ask_agent(home.AskReplaced(), home.Replaced), timeouts.NAMES())).names)
        except TimeoutError:
            log.warning("home is silent: if it has just given the name of an open file to another one, the guest has that now")
            return set()

    async def undo(self, step: Step) -> None:
        """Undo one step."""
        match step:
            case Step.ASK:
                await self.stop_dumper()
                await self.dest.abort()
            case Step.SHIP:
                await self.dest.abort()  # the copy has what only one can have: names and locks
                if self.kept:
                    await self.keeper.ask_agent(home.NamesBack(), home.NamesAreBack)
            case Step.HOLD:
                await self.keeper.tell_agent(home.Unhold())
            case Step.DUMP:
                await self.undo_dump()
            case Step.FREEZE:
                self.keeper.held = False
                self.house.tell_start_times(self.started)
                self.keeper.network.deafen(False)
                self.thaw()
                self.keeper.let_go_on()
            case Step.DRAIN:
                self.proxies.resume()
            case Step.LOCKS:
                if self.keeper.mode == "remote":
                    await self.keeper.ask_agent(home.Relock(), home.Relocked)
                else:
                    await self.keeper.ask_agent(home.Inherit(pids=[]), home.Inherited)
                home_locks.take_again(self.flocks)
            case _:
                pass

    async def _hold_network(self) -> None:
        """What is for its sockets waits at home, and nothing reaches them any more: what CRIU sees of them is how they go on."""
        if self.at_home:
            await self.keeper.ask_agent(home.HoldNetwork(pids=self.group.procs()), home.NetworkHeld)
            return
        own = [(c.protocol, c.local, c.remote) for s in self.inet.values() if (c := s.connection) is not None]
        await self.keeper.ask_agent(home.HoldNetwork(connections=own), home.NetworkHeld)
        self.keeper.network.deafen(True)  # not before: datagrams that were on their way would be lost

    async def _let_finish(self) -> None:
        """What it has closed is still being sent from here, and goes on so when it has left."""
        if self.keeper.network.used and (last := await asyncio.to_thread(inet.closing, self.pid)):
            self.finishes = True
            told = [(c.protocol, c.local, c.remote) for c in last]
            await self.keeper.ask_agent(home.LetFinish(connections=told), home.NetworkHeld)

    # -- steps -----------------------------------------------------------------------------------------------------------------

    def _not_now(self, waiting: list[restart_syscalls.Call], diag: sockets.UnixDiag) -> str:
        """As :meth:`SourceBase._not_now`."""
        known = {e.id for e in self.facts.externals}
        new = self.keeper.services.making or any(e.kind == "socket" and e.id not in known for e in self.proxies.externals)
        why = super()._not_now(waiting, diag) or ("it has been connecting to services at home" if new else "")
        if not why and self.store and (found := internal.external(self.inet.values())):
            return f"it has had {min(found)}"
        return why

    async def against_storing(self, now: ProcessFacts) -> list[str]:
        """The network sockets with which it cannot be kept on a disk, as sentences."""
        if now.connected and (self.at_home or not HomesPart.from_map(self.request).keeps_sockets):
            return ["it has network sockets, which " + ("are home's own" if self.at_home else "the older version at its home cannot keep")]
        found = self._external() if now.connected else set()
        for _ in range(_LOOKS):  # it runs, so one end of a connection may be seen before the other
            if found:
                await asyncio.sleep(random.uniform(0.01, 0.03))
                found &= self._external()
        return [f"it has {what}, whose other end cannot be saved with it" for what in sorted(found)]

    def _external(self) -> set[str]:
        its = inet.of_tree(self.group.procs()).values()
        try:
            transient_states.pull(its)
            return internal.external(its)
        finally:
            inet.close(its)  # or what the guest closes would stay open

    async def _ask(self) -> None:
        await self.keeper.services.claim_datagrams()
        self.facts = now = await look(self.keeper)
        if now.reasons:
            raise CannotMove(f"{now.comm} ({now.pid}) cannot be moved", reasons=now.reasons)
        if self.store and await self._held():
            raise CannotMove(f"{now.comm} ({now.pid}) cannot be stored", reasons=["it holds file locks, which nobody could keep meanwhile"])
        if now.connected:
            await self.keeper.network.join()
        if self.store and (reasons := await self.against_storing(now)):
            raise CannotMove(f"{now.comm} ({now.pid}) cannot be stored", reasons=reasons)
        if self.keeper.mode != "remote":  # at home set-id programs are what they are: it may be somebody else by now
            await self.keeper.ask_agent(home.Leaves(pids=[self.pid, *self.group.procs()]), home.Leave)
        await self.choose_carrier(self.keeper.node, self.guest.numbers, record_locks=await self._record_locks())
        me = pidfd.identity(os.getpid())
        self.journal.write(BEGIN, pid=self.pid, keeper=me.pid, keeper_start=me.start, to=dataclasses.asdict(self.dest.node))
        used = await asyncio.to_thread(prefetch.used, self.guest.pids())  # see look()
        await self.prepare(self.request, used, self.house.cell.init_pid)

    def uses(self) -> dict[int, Abilities]:
        """As :meth:`SourceBase.uses`."""
        numbers = self.guest.numbers()
        return {numbers[p]: a for p, a in self.keeper.uses().items() if p in numbers}

    async def _record_locks(self) -> bool:
        """Whether it holds locks of fcntl(2): on another node its file server at home knows, at home the kernel."""
        if self.keeper.mode != "remote":
            return filelocks.has_records(self.group.procs())
        return any(lock["kind"] != "flock" for lock in await self._held())

    def _refuse_copies(self, originals: list[Original]) -> None:
        """See :mod:`mig.homefs.special.unlinked`."""
        if originals and (self.store or self.request.get("saves") or self.dest.node.id != self.keeper.home.id):
            remedy = "bring it home, or wait until the other has let go of it"
            reasons = [f"it shares the deleted file {o.path} with {o.holder} at home: {remedy}" for o in originals]
            raise CannotMove(f"{self.facts.comm} ({self.facts.pid}) cannot be moved", reasons=reasons)

    async def _dump(self) -> None:
        if self.keeper.mode == "remote":  # first: CRIU asks home where an unlinked file has holes
            await asyncio.to_thread(write_back, list(self.targets))
        with self.keeper.harm.risked():
            await self.dump(self.facts.pid, self.house.cell.freezer)
        if self.keeper.positions is not None and self.facts.shared_files:
            await asyncio.to_thread(self.keeper.positions.mark, self.img, self.targets)
        self.keeper.withheld.give_back(self.img)
        images.mend_interrupted(self.img, [dataclasses.replace(c, tid=procfs.inner(c.pid, c.tid)) for c in self.calls])

    def _look_up(self, misnamed: Iterable[str]) -> None:
        """Home has renamed or replaced these open files of the guest: this kernel shall know before CRIU asks it for their names."""
        self.misnamed = set(misnamed)
        for path in self.misnamed:
            with contextlib.suppress(OSError):
                os.lstat(f"/proc/{self.pid}/root{path}")

    def _expire(self) -> home.Expire:
        """At home the guest's named pipes are home's own: the agent takes care of them.  Elsewhere a file system of this cell has them."""
        heard = not self.dest.looks_up
        if self.keeper.mode == "remote":
            return home.Expire(heard=heard)
        return home.Expire(leaves=self.group.procs(), unread=pipe_data.unread(self.img), heard=heard)

    async def _locks(self) -> None:
        """In a cell on another node locks are held by home's file server, so CRIU saw none.  There they wait for the copy."""
        if self.keeper.mode == "remote":
            await locks.into_images(self.img, self._held, self.group.procs())
            await self.keeper.ask_agent(home.Unlock(), home.Unlocked)
            return
        home_locks.check_record_locks(self.group.procs())
        answer = await self.keeper.ask_agent(home.Inherit(pids=self.group.procs()), home.Inherited)
        if not answer.whole:  # an older agent can wait for record locks only
            self.flocks = home_locks.release(self.group.procs())

    async def _held(self) -> list[HeldLock]:
        """Its locks, as home's file server tells them."""
        return (await self.keeper.ask_agent(home.AskLocks(), home.Locks)).locks

    async def settled(self, outcome: Outcome) -> None:
        """As :meth:`SourceBase.settled`.  Here at home the frozen originals have record locks, which the copy was promised."""
        if outcome is Outcome.ARRIVED:
            await robust_locks.disown(self.group.procs(), self.carrier)
        if outcome is Outcome.ARRIVED and self.keeper.mode != "remote":
            await release_locks.let_go(self.group.procs(), self._held)
        elif outcome is Outcome.ARRIVED:
            for s in self.inet.values():
                s.silence()  # the end of the frozen copy must not be heard by those with whom the guest goes on talking
        await super().settled(outcome)
