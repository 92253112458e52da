"""The source's side of a move for a guest that runs in a cell here and leaves for another node or for home.

Implements :class:`mig.migration.runner.Actions`. Memory goes directly to the next host. The home agent holds input back meanwhile, and
redirects the channels afterwards.
"""

from __future__ import annotations

import asyncio
import contextlib
import dataclasses
import logging
import os
import random
from collections.abc import Awaitable, Iterable
from functools import partial
from typing import Any

from mig import logs, timeouts
from mig.cell.inspection import MAX_INSPECTIONS, Host, has_overlooked_pipe, look
from mig.cell.late_stops import LateStops
from mig.cell.older_home import OlderHome
from mig.cell.restore import locks
from mig.cell.write_back import write_back
from mig.cpu.features import Abilities
from mig.criu import images, pipe_data
from mig.criu.semaphores import NOT_SAVED
from mig.deputy import release_locks, restart_syscalls
from mig.errors import CannotMove, MigError, MoveFailed
from mig.faults import Fault, reach
from mig.homefs.client import prefetch
from mig.inspect import sockets
from mig.kernel import as_owner, filelocks, pidfd, procfs
from mig.memory.modes import LEAVING
from mig.messages import departure, home
from mig.messages.file_server import Original
from mig.messages.migration import HomesPart
from mig.migration import comparisons, home_locks, mapped_locks, replaced_files, robust_locks
from mig.migration.errors import Changed, Connected, late_connections, renamed_error
from mig.migration.journal import BEGIN
from mig.migration.machine import Outcome, Step
from mig.migration.peer import DATAGRAMS, NOTICES, Destination
from mig.migration.runner import describe
from mig.migration.source import SourceBase
from mig.model import HeldLock, ProcessFacts
from mig.network import drops, internal, reuseport, transient_states
from mig.network import sockets as inet
from mig.tasks import all_of

log = logging.getLogger(__name__)


def _stat_all(paths: list[str]) -> None:
    for path in paths:
        with contextlib.suppress(OSError):
            os.lstat(path)


class HostSource(SourceBase):
    """The steps of one move of ``keeper``'s guest to ``dest``. ``request`` is the agent's part of the prepare message."""

    is_in_cell = True
    leaves = True
    """Whether the guest's cell ends if all steps succeed."""

    def __init__(self, keeper: Host, dest: Destination, request: dict[str, Any], memory: tuple[str, int] = ("auto", 0)) -> None:
        asked = HomesPart.from_map(request)
        super().__init__(asked.mid, dest, keeper.prepared.cell.guest_cgroup, keeper.facts, keeper.guest.pid, keeper.node)
        logs.about(self.mid)
        self.keeper, self.request, self.store = keeper, request, asked.store
        self.wanted = (LEAVING, 0) if self.store else memory
        self.minds_device = not self.store
        self.external_files = keeper.positions.external if keeper.positions is not None else ()
        self.cpu_before = self.cpu_used()
        self.prepared, self.guest, self.proxies = keeper.prepared, keeper.guest, keeper.proxies
        self.settings, self.at_home = keeper.settings, keeper.mode == "home"
        self.rest: dict[int, bytes] = {}
        self.misnamed: set[str] = set()
        self.finishes = False
        """Whether connections that the guest has closed are still sending from this node."""
        self.keeps, self.kept = False, 0
        """``keeps``: whether home can restore the guest's socket names after an abort (older versions cannot). ``kept``: how many it
        saved.
        """
        self._knows = False
        self._stops: LateStops | None = None
        self._counts_packets = bool(asked.counts_packets)
        self._overdue: asyncio.Future[departure.Replaced] | None = None  # the answer to AskReplaced, if the move went on without it

    def orphans(self) -> list[int]:
        """Return the guest's processes that the cell's init has adopted."""
        return self.guest.orphans()

    def semaphore_keys(self) -> list[str]:
        """Return the keys of the placeholders on a host, and of the real semaphores at home."""
        return self.keeper.semaphores.keys()

    def guest_cpu_s(self) -> float:
        """Return the guest's CPU seconds on all nodes."""
        return self.guest.cpu_s()

    def cpu_used(self) -> float:
        """Return the CPU seconds used by the keeper and its helpers, excluding the guest."""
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
                await self.keeper.semaphores.pause()
                ports = self.listening()
                hold = departure.Hold(ports=ports, quiet=not self.inet)
                held = await self.keeper.ask_agent(hold, departure.Held)
                self._refuse_split_databases(held.databases)
                await self._look_up(held.misnamed)
                await self.let_connect(sorted({*ports, *self.listening()}))  # also one that was reserved meanwhile
            case Step.FREEZE:
                self.keeper.held = True
                self.keeper.buffers.before_freeze(self.inet.values())
                if self.keeper.tracers.opens:
                    await asyncio.to_thread(self.keeper.tracers.opens.rewind)
                await self._freeze()
                self.keeper.tracers.opens.check()
                if self.keeper.tracers.opens and not (self.leaves and self._goes_home()):
                    raise MoveFailed("it is opening a named pipe, device or directory, for which it must come home first", hint="try again")
                if has_overlooked_pipe(self.keeper, self.facts, self.targets):
                    raise Changed("it renumbered the descriptor of a pipe while the move was prepared", hint="try again")
                self.started = self.prepared.withdraw_start_times(self.targets)
                if (why := self.unfit()) and not self.store:
                    raise MoveFailed(why, hint="try again")
                if self.inet and not self.facts.connected:
                    raise Connected
                if self.inet:
                    await reach(Fault.BEFORE_PACKETS_HELD)
                    await self._hold_network()
                await self._flush_tunnel()
                if self.inet:
                    self.keeper.buffers.before_dump(self.inet)
            case Step.DUMP if self.keeper.older_home is not None:
                await self._let_finish()
                await self._hand_over_warnings(self.keeper.older_home)  # first, because writing to a file changes its offset
                await self._dump()
            case Step.DUMP:
                await all_of(self._dump(), self._let_finish())
            case Step.DRAIN:
                # After the dump, which would refill the caches, and before the restore, which starts with the last image.
                await self.keeper.semaphores.drain()
                expire = self.keeper.ask_agent(self._expire(), departure.Expired)
                expired, self.rest = await all_of(expire, self._drain_proxies())
                self.rest |= expired.rest or {}
                self.keeps, self._knows = expired.keeps, expired.knows and self.keeper.mode == "remote" and not self.store
                if expired.error:
                    raise MoveFailed(expired.error)
                if renamed := set(expired.misnamed) - self.misnamed:
                    raise renamed_error(renamed)
                self._refuse_copies(expired.originals)
                self.prepared.sync()
            case Step.LOCKS:
                await self._locks()
            case Step.SHIP:
                if self.names and self.keeps:
                    self.kept = (await self.keeper.ask_agent(departure.KeepNames(names=self.names), departure.NamesKept)).count
                await self.ship(self.carried())
            case Step.RESTORE:
                self._stops = LateStops(self.img, self.guest.numbers())  # while the destination works
                self.last_search.begin()
                await self.dest.ready()
            case Step.FILL:
                await self.fill()
            case Step.VERIFY:
                self.verify()
                if self._knows and (renamed := await self._replaced() - self.misnamed):
                    raise renamed_error(renamed)

    async def search_holders(self) -> None:
        """Search if the guest uses home's own files. Its deputies keep what it had when it first left."""
        if self.at_home:
            with contextlib.suppress(ProcessLookupError):
                ours = [*self.guest.pids(), *procfs.tree(self.keeper.row.pid)]
                await asyncio.to_thread(self.holders.search, self.members(), self.facts, ignore=ours, agent=self.proxies.agent_pid)

    async def _drain_proxies(self) -> dict[int, bytes]:
        self.check_services()  # only now: a proxy that has closed hands over no unread input
        return await self.proxies.drain()

    async def _hand_over_warnings(self, older: OlderHome) -> None:
        """Collect the frozen guest's warnings for :meth:`carried`, and print them now if a later keeper may be unable to."""
        await self.keeper.tracers.syncs.wait()  # the next keeper would not hold the guest's next change
        await self.keeper.send_warnings()
        older.has_checkpoints |= bool(self.request.get("saves")) or not self.leaves
        if self.store or not self.leaves or self.dest.restores < NOTICES:  # the first two are bound for home
            await older.print_early(self.dest.node.name)
        elif older.stderr.is_closing:
            await older.print_early()

    def late_signals(self) -> list[tuple[int, int]]:
        """Return the stops and continues that have bypassed home since the dump."""
        return self._stops.signals(self._warnings.append) if self._stops is not None else []

    def carried(self) -> dict[int, bytes]:
        """Return the guest's unread input, and the notices that an older home has ignored."""
        return self.rest | (self.keeper.older_home.carried() if self.keeper.older_home is not None else {})

    async def _replaced(self) -> set[str]:
        """Return the paths that the restored copy resolved to other files than the guest had open. Empty if home does not reply in time."""
        self._overdue = answer = asyncio.ensure_future(self.keeper.ask_agent(departure.AskReplaced(), departure.Replaced))
        if not (await asyncio.wait([answer], timeout=timeouts.NAMES()))[0]:
            self.unconfirmed = sorted(self.misnamed)
            return set()
        self._overdue = None
        return set(answer.result().names)

    async def _check_overdue(self, answer: Awaitable[departure.Replaced]) -> None:
        """After the commit, report what :meth:`_replaced` could not wait for."""
        try:
            if names := set((await answer).names) - self.misnamed:
                await self.keeper.tell_agent(replaced_files.replaced(names, self.dest.node.name))
        except (MigError, OSError, EOFError) as e:
            await self.keeper.tell_agent(replaced_files.unconfirmed(describe(e), self.dest.node.name))

    async def undo(self, step: Step) -> None:
        """Undo one step."""
        match step:
            case Step.ASK:
                await self.stop_dumper()
                await self.dest.abort()
            case Step.SHIP:
                await self.dest.abort()  # first, because the copy holds exclusive resources: socket names and locks
                if self.kept:
                    await self.keeper.ask_agent(departure.NamesBack(), departure.NamesAreBack)
            case Step.HOLD:
                self.keeper.semaphores.resume()
                await self._unhold()
            case Step.DUMP:
                await self.undo_dump()
            case Step.FREEZE:
                self.keeper.kill_if_without_files()
                self.keeper.held = False
                self.prepared.restore_start_times(self.started)
                self.keeper.network.deafen(False)
                self.thaw(stays_frozen=self.keeper.tracers.opens.forbid_thaw)
                self.keeper.refreeze_if_needed()
            case Step.DRAIN:
                self.proxies.resume()
            case Step.LOCKS:
                if self.keeper.mode == "remote":
                    await self.keeper.ask_agent(departure.Relock(), departure.Relocked)
                else:
                    await self.keeper.ask_agent(departure.Inherit(pids=[]), departure.Inherited)
                home_locks.take_again(self.flocks)
            case _:
                pass

    async def _hold_network(self) -> None:
        """Have home queue the guest's incoming packets, so that its sockets do not change after CRIU has dumped them."""
        if self.at_home:
            await self.keeper.ask_agent(departure.HoldNetwork(pids=self.group.procs()), departure.NetworkHeld)
            return
        own = [(c.protocol, c.local, c.remote) for s in self.inet.values() if (c := s.connection) is not None]
        await self.keeper.ask_agent(departure.HoldNetwork(connections=own), departure.NetworkHeld)
        self.keeper.network.deafen(True, udp=False)

    async def _flush_tunnel(self) -> None:
        """Let the datagrams that are on their way arrive, and then block those too."""
        network, has_udp = self.keeper.network, any(s.protocol == "udp" for s in self.inet.values())
        ask = partial(self.keeper.ask_agent, departure.AskPackets(), departure.Packets)
        if self._counts_packets and not await network.flush(ask, receives=has_udp, leaves=self.leaves):
            await self.keeper.tell_agent(home.Notice(kind="network", text=drops.IN_TUNNEL, prints=True))
        if has_udp:
            network.deafen(True)
        if (self.dest.restores < DATAGRAMS or not self._counts_packets) and inet.any_udp(self.inet.values()):
            network.warn(drops.OLDER_NODE)

    async def _unhold(self) -> None:
        """Have home resume the guest's input, once its sockets have room for the datagrams that wait there."""
        waiting = None
        try:
            if self.keeper.buffers and self._counts_packets:
                waiting = (await self.keeper.ask_agent(departure.AskPackets(), departure.Packets)).waiting
        finally:
            self.keeper.buffers.before_release(waiting)
            await self.keeper.tell_agent(departure.Unhold())

    async def _let_finish(self) -> None:
        """Tell home which closed connections are still sending, so that they can finish from this node after the guest has left."""
        if self.keeper.network.used and (last := await asyncio.to_thread(inet.unacknowledged, self.pid)):
            self.finishes = True
            if not self._counts_packets and any(last.values()):
                self.keeper.network.warn(f"data of connections that it has closed is lost if it exits soon: {self._older_home()}")
            told = [(c.protocol, c.local, c.remote) for c in last]
            await self.keeper.ask_agent(departure.LetFinish(connections=told, unsent=sum(last.values())), departure.NetworkHeld)

    # -- the moment of the freeze ----------------------------------------------------------------------------------------------

    def may_wait(self) -> bool:
        """Return False for a return home, which is also the last resort of an eviction, and if this node is going down."""
        return self.at_home or (self.dest.node.id != self.keeper.home.id and self.wanted[0] != LEAVING)

    def may_resume(self) -> bool:
        """Return False if the guest has to stay frozen until it is at home."""
        return not (self.keeper.tracers.opens or self.keeper.tracers.opens.is_stalled)

    def may_compare(self, call: restart_syscalls.Call) -> bool:
        """Return False for the open that brings the guest home: of a named pipe, a directory to lock, or a file that is mapped there."""
        return self.may_resume() or call.nr not in comparisons.OPENS

    async def warn(self, text: str) -> None:
        """Give the guest's user a warning."""
        await self.keeper.tell_agent(home.Notice(kind="error", text=text, prints=True))

    def _has_new_connection(self) -> bool:
        """Return whether the guest is connected to a service for which the destination has not prepared."""
        known = {e.id for e in self.facts.externals}
        return any(e.kind == "socket" and e.id not in known for e in self.proxies.externals)

    async def _freeze(self) -> None:
        try:
            await self.freeze()
        except MoveFailed as e:
            if self._has_new_connection():
                raise Changed(e.message, hint=e.hint) from e
            raise

    def _not_now(self, waiting: list[restart_syscalls.Call], diag: sockets.UnixDiag) -> str:
        """Return why the guest cannot be dumped at this moment, or "". Adds service connections to :meth:`Freezer._not_now`."""
        if why := super()._not_now(waiting, diag):
            return why
        self.proxies.hang_up_closed(self.targets, but={e.id for e in self.facts.externals})
        if self.keeper.services.making or self._has_new_connection():
            return "it has been connecting to services at home"
        if self.store and (found := internal.external(self.inet.values())):
            return f"it has had {min(found)}"
        may_wait = not self._counts_packets and self.wanted[0] != LEAVING and self.keeper.network.used
        if may_wait and (closed := inet.undelivered(self.pid)):
            return f"it has had a closed connection to {closed[0].remote[0]} whose data has not all arrived, and {self._older_home()}"
        return ""

    def _older_home(self) -> str:
        return f"its home {self.keeper.home.name} runs an older version, which would not wait for that data"

    # -- steps -----------------------------------------------------------------------------------------------------------------

    async def storage_obstacles(self, now: ProcessFacts) -> list[str]:
        """Return the reasons why the guest's network sockets or semaphores prevent storing it on disk."""
        if now.semaphores:
            return [NOT_SAVED]
        if now.connected and (self.at_home or not HomesPart.from_map(self.request).keeps_sockets):
            return ["it has network sockets, which " + ("are home's own" if self.at_home else "the older version at its home cannot keep")]
        found = self._external_sockets() if now.connected else set()
        for _ in range(MAX_INSPECTIONS):  # it runs, so one end of a connection may be seen before the other
            if found:
                await asyncio.sleep(random.uniform(0.01, 0.03))
                found &= self._external_sockets()
        return [f"it has {what}, whose other end cannot be saved with it" for what in sorted(found)]

    def _external_sockets(self) -> set[str]:
        its = inet.of_tree(self.group.procs()).values()
        try:
            transient_states.pull(its)
            return internal.external(its)
        finally:
            inet.close(its)  # or what the guest closes would stay open

    async def _ask(self) -> None:
        await self.keeper.services.claim_datagrams()
        self.facts = now = await look(self.keeper)
        now.connected |= self.expects_sockets and not self.store
        if now.reasons:
            raise CannotMove(f"{now.comm} ({now.pid}) cannot be moved", reasons=now.reasons)
        if self.store and await self._held():
            raise CannotMove(f"{now.comm} ({now.pid}) cannot be stored", reasons=["it holds file locks, which a stored guest cannot keep"])
        if now.connected:
            await self.keeper.network.join()
        if self.store and (reasons := await self.storage_obstacles(now)):
            raise CannotMove(f"{now.comm} ({now.pid}) cannot be stored", reasons=reasons)
        if self.keeper.mode != "remote":  # at home set-id programs are what they are: it may be somebody else by now
            await self.keeper.ask_agent(departure.Leaves(pids=[self.pid, *self.group.procs()]), departure.Leave)
        await self.choose_carrier(self.keeper.node, self.guest.numbers, record_locks=await self._record_locks())
        me = pidfd.identity(os.getpid())
        self.journal.write(BEGIN, pid=self.pid, keeper=me.pid, keeper_start=me.start, to=dataclasses.asdict(self.dest.node))
        used = await asyncio.to_thread(prefetch.used, self.guest.pids())  # see look()
        await self.prepare(self.request, used, self.prepared.cell.init_pid)

    def uses(self) -> dict[int, Abilities]:
        """Return the CPU features that each guest process may be using, by in-cell PID."""
        numbers = self.guest.numbers()
        return {numbers[p]: a for p, a in self.keeper.uses().items() if p in numbers}

    async def _record_locks(self) -> bool:
        """Return whether the guest holds fcntl(2) locks, according to home's file server or, at home, the kernel."""
        if self.keeper.mode != "remote":
            return filelocks.has_records(self.group.procs())
        return any(lock["kind"] != "flock" for lock in await self._held())

    def injecting(self) -> contextlib.AbstractContextManager[None]:
        """As :meth:`SourceBase.injecting`; the keeper also checks when the guest exits."""
        return self.keeper.criu_crash.injecting(self.group.procs())

    async def _warm_up(self) -> None:
        """Also look up the mapped files in this cell. Once their dentries have expired, CRIU waits for home twice for each in the pause."""
        await all_of(super()._warm_up(), asyncio.to_thread(self.prepared.look_up_now, list(self._mapped)))

    def _refuse_split_databases(self, paths: list[str]) -> None:
        """Refuse to dump SQLite connections that only home's file server keeps apart. See :mod:`mig.homefs.special.databases`."""
        if paths:
            why = "from before and after its last move, which would no longer exclude each other: wait until it has closed one"
            reasons = [f"it has connections to the SQLite database {path} {why}" for path in paths]
            raise CannotMove(f"{self.facts.comm} ({self.facts.pid}) cannot be moved", reasons=reasons)

    def _goes_home(self) -> bool:
        """Return whether the guest will use home's files directly."""
        return self.dest.node.id == self.keeper.home.id and not (self.store or self.request.get("saves"))

    def _refuse_copies(self, originals: list[Original]) -> None:
        """Refuse a move that would copy a deleted file which the guest shares with a process at home. See
        :mod:`mig.homefs.special.unlinked`.
        """
        if originals and not self._goes_home():
            remedy = "bring it home, or wait until the other has closed it"
            reasons = [f"it shares the deleted file {o.path} with {o.holder} at home: {remedy}" for o in originals]
            raise CannotMove(f"{self.facts.comm} ({self.facts.pid}) cannot be moved", reasons=reasons)

    async def _dump(self) -> None:
        if self.keeper.mode == "remote":  # first: CRIU asks home where an unlinked file has holes
            await asyncio.to_thread(write_back, list(self.targets))
        with late_connections(), self.keeper.criu_crash.risked(), self.keeper.tracers.dumping():
            await self.dump(self.facts.pid, self.prepared.cell.freezer)
        if self.keeper.positions is not None and self.facts.shared_files:
            await asyncio.to_thread(self.keeper.positions.mark, self.img, self.targets, as_owner.of(self.facts))
        await self.keeper.tracers.size_limits.check()
        self.keeper.withheld.give_back(self.img)
        images.restart_interrupted(self.img, [dataclasses.replace(c, tid=procfs.inner(c.pid, c.tid)) for c in self.calls])

    async def _look_up(self, misnamed: Iterable[str]) -> None:
        """Revalidate the dentries of open files that were renamed or replaced at home, before CRIU reads their paths."""
        self.misnamed = set(misnamed)
        paths = [f"/proc/{self.pid}/root{path}" for path in self.misnamed]
        if self.keeper.mode == "remote":  # CRIU's fstat of a renamed directory would get ESTALE, upon which only a path is looked up again
            paths += [f"/proc/{pid}/cwd/" for pid in self.guest.pids()]
        await asyncio.to_thread(_stat_all, paths)  # a request that waits for us may have a directory

    def _expire(self) -> departure.Expire:
        """Build the request that makes home invalidate this cell's caches. At home it also hands the guest's named pipes to the agent."""
        heard = not self.dest.looks_up
        if self.keeper.mode == "remote":
            return departure.Expire(heard=heard)
        real = [e.id for e in self.facts.externals if e.id not in self.proxies.proxied]
        return departure.Expire(leaves=self.group.procs(), unread=pipe_data.unread(self.img), heard=heard, real_pipes=real)

    async def check_mapped_locks(self) -> None:
        """As :meth:`SourceBase.check_mapped_locks`. On a host, the locks step checks home's files."""
        if self.at_home:
            warnings = await asyncio.to_thread(mapped_locks.check_at_home, self.targets)
        else:
            warnings = await asyncio.to_thread(mapped_locks.check_on_host, self.targets, self.prepared.device)
        for warning in warnings:
            await self.warn(warning)

    async def _locks(self) -> None:
        """Hand the guest's file locks over to the restored copy.

        On a host, home's file server holds the locks, so CRIU saw none and they are added to the images here.
        """
        if self.keeper.mode == "remote":
            await locks.into_images(self.img, self._held, self.group.procs(), self.prepared.device, self.advance)
            await self.keeper.ask_agent(departure.Unlock(), departure.Unlocked)
            return
        home_locks.check_record_locks(self.group.procs())
        answer = await self.keeper.ask_agent(departure.Inherit(pids=self.group.procs()), departure.Inherited)
        if not answer.whole:  # an older agent can wait for record locks only
            self.flocks = home_locks.release(self.group.procs())

    async def _held(self) -> list[HeldLock]:
        """Return the guest's locks as listed by home's file server."""
        return (await self.keeper.ask_agent(departure.AskLocks(), departure.Locks)).locks

    async def settled(self, outcome: Outcome) -> None:
        """Conclude the move. If the guest has arrived, keep the frozen original from affecting its locks and connections."""
        if outcome is Outcome.ARRIVED:
            if self.carrier.mode != "full":
                await self.block_signals()
            await robust_locks.disown(self.group.procs(), self.carrier)
            for loss in reuseport.lost_programs(self.inet):
                await self.keeper.tell_agent(home.Notice(kind="network", text=loss, prints=True))
        if outcome is Outcome.ARRIVED and self.keeper.mode != "remote":
            await release_locks.hand_over_all(self.group.procs(), self._held)
        elif outcome is Outcome.ARRIVED:
            for s in self.inet.values():
                s.silence()  # peers must not see the frozen original close its sockets
        for notice in await self.last_search.notices() if outcome is Outcome.ARRIVED else ():
            await self.keeper.tell_agent(notice)
        await super().settled(outcome)
        if self._overdue is not None and outcome is Outcome.ARRIVED:
            await self._check_overdue(self._overdue)
        elif self._overdue is not None:
            self._overdue.cancel()
