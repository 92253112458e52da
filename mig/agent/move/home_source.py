"""The source of a first move: the process still runs at home as an ordinary process, and is about to become a guest.

Implements :class:`mig.migration.runner.Actions`. Undoing the steps leaves the process as it was found.
"""

from __future__ import annotations

import asyncio
import contextlib
import dataclasses
import os
import random
import time
from collections.abc import Awaitable, Callable
from dataclasses import dataclass
from functools import partial
from pathlib import Path
from typing import Any

from mig import timeouts
from mig.agent import cgroups
from mig.agent.listener import KeeperListener
from mig.agent.resources.externals import DescriptorClosed
from mig.agent.resources.resources import Resources
from mig.cpu import features, programs
from mig.cpu.features import NOTHING, Abilities
from mig.criu import file_offsets, images, pipe_data
from mig.criu.sandbox_images import GIVEN, check_given
from mig.deputy import orphan
from mig.deputy.helper import Helper
from mig.errors import CannotMove
from mig.faults import Fault, reach
from mig.homefs.client import prefetch
from mig.inspect import overlooked
from mig.inspect.facts import gather
from mig.kernel import cgroup, filelocks, hierarchies, procfs
from mig.kernel.cgroup import Cgroup
from mig.memory.source.lazy_memory import LazyMemory
from mig.messages.home import TUNNEL, Notice
from mig.migration import home_locks, mapped_locks
from mig.migration.errors import Changed, Connected
from mig.migration.journal import ACCEPTED, BEGIN, CAPTURED, FROZEN, NAMED
from mig.migration.machine import Outcome, Step
from mig.migration.peer import DATAGRAMS, Destination
from mig.migration.source import SourceBase
from mig.model import External, NodeInfo, ProcessFacts, twin_key
from mig.network import drops, sockets
from mig.network.receive_buffers import ReceiveBuffers
from mig.tasks import all_of

PLAN = [s for s in Step if s not in (Step.HOLD, Step.DRAIN)]
"""The steps of a first move. No input or output is in flight, because the process uses home's own pipes and terminal."""


_LOOKS = 16
"""How often a process is inspected if it keeps opening and closing what it shares with others."""
_RECENT_S = 0.25
"""Seconds for which the agent's first inspection serves the move. The freeze checks for later changes in any case."""


@dataclass(frozen=True)
class HomeContext:
    """The parts of the agent that a first move uses."""

    pid: int
    node: NodeInfo
    resources: Resources
    listener: KeeperListener
    by_hand: bool = False
    inspection: tuple[float, procfs.Targets] | None = None
    """See :attr:`mig.agent.guest.HomeGuest.inspection`; None if that must be repeated."""
    on_restored: Callable[[HomeSource], Awaitable[None]] | None = None
    """Called while the restored copy is frozen, before the commit."""


class HomeSource(SourceBase):
    """The actions of one first move to ``dest``. ``request`` builds home's part of the prepare message, once the file server runs."""

    def __init__(
        self, home: HomeContext, facts: ProcessFacts, dest: Destination, mid: str, request: Callable[[], dict[str, Any]], *,
        held: Cgroup | None = None, memory: tuple[str, int] = ("auto", 0),
    ) -> None:  # fmt: skip
        super().__init__(mid, dest, held or Cgroup(hierarchies.captured(home.pid)), facts, home.pid, home.node)
        self.home, self._request = home, request
        self.wanted, self.minds_device = memory, held is None
        self.cpu_before = self.cpu_used()
        self.held = held  # mosrun -b/-N: already frozen before its first instruction, in this cgroup
        self.old_groups: dict[int, Path] = {}
        self.captured = False
        self.seen: set[str] = set()
        self.prefixes: dict[int, bytes] = {}
        """The unread input that is sent with the images, by external."""
        self._closed: set[str] = set()  # pipes that seemed closed, and are therefore not proxied
        self._outside: dict[str, list[tuple[int, int]]] = {}
        self.converter: Helper | None = None
        self._buffers = ReceiveBuffers(lambda: procfs.tree(home.pid), home.resources.network.warn)

    async def do(self, step: Step) -> None:
        """Do one step of the plan."""
        match step:
            case Step.ASK:
                await self._ask()
            case Step.CAPTURE:
                await self._capture()
            case Step.PRECOPY:
                await self.precopy()
                self.listening()  # the first scan takes 3 ms per 100 sockets, later ones almost nothing
                self.home.resources.network.rehearse(self.inet.values())
            case Step.FREEZE:
                self.home.resources.network.gate(ports := self.listening())
                await self.let_connect(ports)
                # Processes that were forked meanwhile are born into the cgroup, and are frozen with it.
                self._buffers.before_freeze(self.inet.values())
                await self.freeze()
                self.journal.write(FROZEN, calls=[dataclasses.astuple(c) for c in self.calls])
                self._check_unchanged()
                self.home.resources.externals.record_offsets()
                if self.inet and not self.facts.connected:
                    raise Connected
                if self.inet:
                    await reach(Fault.BEFORE_PACKETS_HELD)
                    self.lent = True
                    self.home.resources.network.hold_here(self.inet)
                    self._buffers.before_dump(self.inet)
            case Step.DUMP:
                self.prefixes = self.home.resources.externals.peek_input()  # later input may follow a signal that the images lack
                await self._dump()
                self.home.resources.pipes.take(pipe_data.unread(self.img))
            case Step.LOCKS:
                if images.locks(self.img):
                    home_locks.check_record_locks(self.group.procs())
                    await self.home.resources.inherit_locks(self.group.procs())
            case Step.SHIP:
                if self.names:
                    self.journal.write(NAMED, names=self.names)
                await self.home.resources.keep_names(self.names)
                self.home.resources.externals.skip(self.prefixes)
                await self.ship(self.prefixes)
            case Step.RESTORE:
                self.last_search.begin()
                await self.dest.ready()
            case Step.FILL:
                await self.fill()
                if self.home.on_restored is not None:
                    await self.home.on_restored(self)
            case Step.VERIFY:
                self.verify()
            case _:
                raise AssertionError(step)

    async def undo(self, step: Step) -> None:
        """Undo one step."""
        match step:
            case Step.ASK:
                await self.stop_dumper()
                await self.dest.abort()
                self.home.listener.drop(1)
                self.home.resources.network.drop(1)
            case Step.SHIP:
                await self.dest.abort()  # first, because the copy holds the socket names and locks
                await self.home.resources.settle_names(back=True)
            case Step.CAPTURE:
                if self.captured:
                    if self.held is not None:
                        self.group.thaw()
                    self.leave_group()
            case Step.DUMP:
                await all_of(self.home.resources.inherit_locks([]), self.undo_dump())
            case Step.FREEZE:
                self._buffers.before_release(self.home.resources.network.packets(0).waiting)
                self.home.resources.network.stays()
                self._buffers.shrink(has_arrived=True)
                self.thaw()
            case _:
                pass

    # -- steps -----------------------------------------------------------------------------------------------------------------

    async def _ask(self) -> None:
        a = self.home
        _, facts = await all_of(asyncio.to_thread(a.resources.network.probe), self._inspect())
        if reasons := cgroups.reasons_against_move(a.pid, facts.rss, stays=self.dest.node.id == a.node.id and self.held is None):
            raise CannotMove(f"{facts.comm} ({a.pid}) cannot be moved", reasons=reasons)
        self.journal.write(BEGIN, pid=a.pid, start=facts.start, cgroup=str(self.group.path), to=dataclasses.asdict(self.dest.node))
        record_locks = filelocks.has_records(procfs.tree(a.pid))
        await self.choose_carrier(a.node, lambda: {p: p for p in procfs.tree(a.pid) if _is_alive(p)}, record_locks=record_locks)
        request = self._request()
        if facts.connected:
            if why := a.resources.network.why_not:
                what = f"it has network connections, and {a.node.name} cannot lend its network: {why}"
                raise CannotMove(f"{facts.comm} ({a.pid}) cannot be moved", reasons=[what])
            a.resources.network.open()
        used = await asyncio.to_thread(prefetch.used, procfs.tree(a.pid))
        await self.prepare(request, used)
        await a.listener.wait_for(1, [*(e.id for e in facts.externals), *([TUNNEL] if facts.connected else [])])
        a.resources.network.join(1, a.listener.take(1, TUNNEL))

    async def start_dumper(self, cell_init: int | None = None) -> None:
        """Also start the converter and list the files of other processes, while the destination prepares its cell."""
        self.converter = Helper()
        await super().start_dumper(cell_init)
        self._outside = self.holders.open_paths()

    async def search_holders(self) -> None:
        """Search, unless the process has been frozen since before its inspection."""
        if self.held is None:
            served = self.home.resources.externals.files().values()
            with contextlib.suppress(ProcessLookupError):
                await asyncio.to_thread(self.holders.search, self.members(), self.facts, served=served)

    async def _inspect(self) -> ProcessFacts:
        """Gather the facts and duplicate the shared descriptors, retrying if one was closed meanwhile.  Raises :class:`MigError`."""
        a = self.home
        for left in reversed(range(_LOOKS)):
            self.seen = _special(targets := procfs.targets(procfs.tree(a.pid)))
            is_known = left == _LOOKS - 1 and not self.facts.reasons and self._is_as_inspected(targets)
            facts = self.facts if is_known else gather(a.pid, ignore=[os.getpid()], by_hand=a.by_hand)  # in a retry we have duplicates
            if facts.reasons:
                if facts.passing and left:
                    await asyncio.sleep(random.uniform(0.01, 0.05))
                    continue
                raise CannotMove(f"{facts.comm} ({a.pid}) cannot be moved", reasons=facts.reasons)
            if left > _LOOKS // 2 and overlooked.half_pipes(targets, {e.key for e in facts.externals}):
                continue
            try:
                facts = await self._duplicate(facts)
                break
            except DescriptorClosed:
                if not left:
                    raise
        if self.held is not None:
            facts.uses = NOTHING.text  # the program has not run CPUID yet
        facts.connected |= self.expects_sockets
        self.facts = facts
        return facts

    async def _duplicate(self, facts: ProcessFacts) -> ProcessFacts:
        """Duplicate the shared descriptors, and return ``facts`` without the pipes that the tree has closed since its inspection.

        Another inspection would not help a program that always has some short-lived pipe. Raises :class:`DescriptorClosed`.
        """
        self._closed = set()
        while True:
            try:
                await self.home.resources.open(facts, self.home.node.addr)
                return facts
            except DescriptorClosed:
                closed = {_target(e) for e in facts.externals if e.kind == "pipe"} - _special(procfs.targets(procfs.tree(self.pid)))
                if not closed:
                    raise
                self._closed |= closed
                facts = dataclasses.replace(facts, externals=[e for e in facts.externals if _target(e) not in closed])

    def _is_as_inspected(self, targets: procfs.Targets) -> bool:
        """Return whether the process, which has ``targets`` open, is frozen since the agent inspected it, or still looks the same."""
        at, before = self.home.inspection or (0.0, None)
        return self.held is not None or (before == targets and time.monotonic() - at < _RECENT_S)

    async def _capture(self) -> None:
        self.captured = True
        if self.held is None:
            self.group.create()
            for p in procfs.tree(self.pid):
                with contextlib.suppress(ProcessLookupError):  # a member that ended meanwhile
                    if (g := cgroup.of(p)) != self.group.path:
                        self.old_groups[p] = g
            if frozen := [g for g in set(self.old_groups.values()) if Cgroup(g).is_freeze_requested()]:  # by a move whose agent has died
                raise CannotMove(f"{self.facts.comm} ({self.pid}) cannot be moved", reasons=[f"its cgroup {frozen[0]} is frozen"])
            self.journal.write(CAPTURED, groups=[(p, str(g)) for p, g in self.old_groups.items()])
            self.group.capture(lambda: procfs.tree(self.pid))

    def _check_unchanged(self) -> None:
        """Raise :class:`Changed` if the frozen process shares more with others than when its cell was prepared."""
        if why := self.unfit():
            raise Changed(why)
        if deputy := next(filter(orphan.is_deputy, self.targets), 0):  # the inspection may have preceded the tree's lock
            raise Changed(f"its process {deputy} has left for another node while the move was prepared")
        if self._closed & _special(self.targets):
            raise Changed("it renumbered the descriptor of a pipe while the move was prepared", hint="try again")
        known = {e.key for e in self.facts.externals}
        served = {os.fstat(fd).st_ino for fd in self.home.resources.externals.files().values()}
        files = overlooked.shared_files(self.targets, self.facts.ppid, self._outside, served)
        if _special(self.targets) - self.seen - known or overlooked.half_pipes(self.targets, known) or files:
            again = gather(self.pid, frozen=True, ignore=[os.getpid()], by_hand=self.home.by_hand)  # we have its shared memory open
            if again.reasons:
                raise Changed("it changed while the move was prepared", reasons=again.reasons)
            # a new pipe was made by the tree itself; if nobody else has it, its other end was closed: it travels in the images
            if {e.key for e in again.externals if not e.alone} - known:
                raise Changed("it opened a pipe or terminal shared with others while the move was prepared")
            if files & {f.ino for f in again.shared_files}:
                raise Changed("it renumbered the descriptor of a shared file while the move was prepared", hint="try again")

    async def _dump(self) -> None:
        files = self.home.resources.externals.files()
        self.external_files = file_offsets.external_keys(files) if self.facts.has_view else {}
        await self.dump(self.pid, str(self.group.path))
        self.check_services()
        if self.external_files:
            file_offsets.name_external(self.img, dict.fromkeys(self.external_files, GIVEN))
        file_offsets.mark(self.img, {i: file_offsets.Shared(fd, os.lseek(fd, 0, os.SEEK_CUR)) for i, fd in files.items()}, self.targets)
        if self.external_files:
            check_given(self.img)
        images.restart_interrupted(self.img, self.calls)
        self.signals.read({p: p for p in self.targets}, partial(images.pending_signals, self.img), partial(images.will_stop, self.img))

    async def meanwhile(self) -> None:
        """Do home's part while CRIU dumps. Most processes hold no lock, and then the file server need not be asked again after the dump."""
        home, pids = self.home.resources, list(self.targets)
        await all_of(home.expire_names(heard=not self.dest.looks_up), home.pipes.leave(pids))
        await home.inherit_locks(pids, locked=False)

    async def check_mapped_locks(self) -> None:
        """Refuse, or warn of, the locks that only a mapping of the frozen tree may hold."""
        for warning in await asyncio.to_thread(mapped_locks.check_at_home, self.targets):
            await self.warn(warning)

    async def warn(self, text: str) -> None:
        """Give the guest's user a warning."""
        self.home.resources.conflicts.notify(Notice(kind="error", text=text, prints=True))

    def uses(self) -> dict[int, Abilities]:
        """Return the CPU features that each process may use, by PID."""
        here = features.here()
        if here is None or self.facts.uses in (NOTHING.text, here.started.text):
            return {}  # no scan could find more features
        return programs.started_here(procfs.tree(self.pid), here)

    def held_members(self) -> set[int]:
        """Return the PIDs of the processes whose memory is not in the images."""
        return {pid for _, pid, ranges in self.carrier.processes if ranges} if isinstance(self.carrier, LazyMemory) else set()

    def leave_group(self) -> None:
        """Move each process back to its original cgroup, and remove the move's cgroup."""
        if not self.group.exists():
            return
        leave(self.group, self.old_groups, self.pid)

    def hear_of_copy(self) -> None:
        """Record that the destination has accepted GO, also in the journal, for whoever resolves the move if the agent dies."""
        super().hear_of_copy()
        with contextlib.suppress(OSError):  # a full disk matters only if the agent dies too
            self.journal.write(ACCEPTED)

    async def settled(self, outcome: Outcome) -> None:
        """Finish the move once its outcome is known. After a rollback the original gets its socket names back."""
        await self.home.resources.settle_names(back=outcome is not Outcome.ARRIVED, done=True)
        if outcome is Outcome.ARRIVED and self.dest.restores < DATAGRAMS and sockets.any_udp(self.inet.values()):
            self.home.resources.network.warn(drops.OLDER_NODE)
        await super().settled(outcome)
        if outcome is not Outcome.ARRIVED:
            await self._buffers.finish(timeouts.BETWEEN())  # the agent is about to exit

    async def close(self) -> None:
        """Release the move's resources, including the conversion helper."""
        if self.converter is not None:
            self.converter.__exit__(None, None, None)
            self.converter = None
        await super().close()


def _special(targets: procfs.Targets) -> set[str]:
    """Return the descriptor targets that are not regular files: pipes, sockets, devices."""
    return {to for its in targets.values() for to in its.values() if not to.startswith("/") or to.startswith("/dev/")}


def _target(e: External) -> str:
    """Return the link target of an external's descriptors at home."""
    return twin_key(e.key) if e.two_way else e.key


def _is_alive(pid: int) -> bool:
    return procfs.state(pid) not in (None, "Z", "X")


def leave(group: Cgroup, old_groups: dict[int, Path], root: int) -> None:
    """Move each process of ``group`` back to its original cgroup (a new child to that of ``root``), and remove ``group``."""
    roots = old_groups.get(root, group.path.parent)
    while members := group.procs():
        for p in members:
            try:
                Cgroup(old_groups.get(p, roots)).add(p)
            except ProcessLookupError:
                continue
            except OSError:
                Cgroup(group.path.parent).add(p)  # its old cgroup has been removed meanwhile
    group.remove()
