"""The base of all move sources: the journal, image directory, dump helper, memory carrier and connection to the destination.

The home agent (:mod:`mig.agent.move.home_source`) and a host's keeper (:mod:`mig.cell.host_source`) add the steps.
"""

from __future__ import annotations

import asyncio
import contextlib
import dataclasses
import logging
import os
import shutil
import time
from collections.abc import Iterable
from typing import Any

from mig import kernel_files, native, progress
from mig.criu import build_ids, features, hide_memory, io_uring, layout, vdso
from mig.criu.dumper import Dumper
from mig.criu.semaphores import NOT_SAVED
from mig.deputy import short_writes
from mig.errors import CannotMove, MoveFailed
from mig.homefs.client import prefetch
from mig.homefs.client.prefetch import Pieces
from mig.inspect import backlog, faulted, shm
from mig.kernel import as_owner, priority, procfs, uring
from mig.kernel.cgroup import Cgroup
from mig.memory import injection_notes
from mig.memory.modes import LEAVING, MEMORY_FILE, Situation, choose
from mig.memory.source.carrier import FullDump
from mig.memory.source.lazy_memory import LazyMemory, Members
from mig.messages.migration import SourcesPart
from mig.migration import flag_check, home_locks, mapped_locks, pause_warmup, workdir
from mig.migration.dump_step import DumpStep
from mig.migration.errors import Changed, renamed_error
from mig.migration.holder_check import HolderCheck
from mig.migration.journal import ARRIVED, COMMIT, ROLLED_BACK, Journal
from mig.migration.machine import Outcome
from mig.migration.peer import MEMORY_FILES, Destination
from mig.model import MoveResult, NodeInfo, ProcessFacts
from mig.network import sockets as inet
from mig.tasks import all_of

log = logging.getLogger(__name__)


class SourceBase(DumpStep):
    """The shared part of :class:`mig.migration.runner.Actions`. ``pid`` is the PID of the tree's root on ``node``, which is this node."""

    lazy = LazyMemory
    """The carrier class for memory that is not in the images."""

    def __init__(self, mid: str, dest: Destination, group: Cgroup, facts: ProcessFacts, pid: int, node: NodeInfo) -> None:
        super().__init__(dest, group, facts, pid, node)
        self.mid = mid
        self.journal = Journal(mid, "source")
        self.wanted: tuple[str, int] = ("auto", 0)  # mode, bits a second before the freeze
        self.img_fd = -1
        self._advances = 0
        self.last_search = HolderCheck(self.holders, self.search_holders)
        self.minds_device = True
        """Whether a change of the device number of its files can matter to the guest. False for a guest that is only being stored."""
        self.flocks: list[home_locks.Flock] = []
        self.expects_sockets = False
        """Whether the last attempt has failed with :class:`mig.migration.errors.Connected`."""
        self.lent = False
        """Whether home's side of the guest's network has taken over the sockets in ``inet``."""
        self.unconfirmed: list[str] | None = None
        """See :class:`mig.messages.migration.Go`."""
        self._copy_accepted = self._has_memory_file = False
        self.rounds = 0
        self.cpu_before = 0.0
        """CPU seconds that this process and its helpers had used before the move."""
        self.cpu_there = 0.0

    async def choose_carrier(self, node: NodeInfo, members: Members, *, record_locks: bool) -> None:
        """Choose how memory is transferred. ``members`` returns the processes whose memory :class:`LazyMemory` may hide from CRIU."""
        able = await asyncio.to_thread(features.probe)
        hideable, self.sealed = await asyncio.to_thread(hide_memory.survey, pids := members())
        self._has_memory_file = not self.lazy.runs_on and await asyncio.to_thread(_has_memory_file, pids)
        situation = Situation(
            hideable=hideable, record_locks=record_locks,
            lazy=able.lazy_pages and able.uffd, no_shim=await asyncio.to_thread(layout.shim_problem) or native.problem(),
            connected=self.facts.connected, processes=len(pids), memory_file=self._has_memory_file,
        )  # fmt: skip
        mode, why = choose(self.wanted[0], situation)
        self.carrier = FullDump(why) if mode == "full" else self.lazy(node, members, mode=mode, why=why, limit_bps=self.wanted[1])

    async def prepare(self, request: dict[str, Any], used: Pieces, cell_init: int | None = None) -> None:
        """Have the destination prepare a cell, and start the dump helper meanwhile. Raises :class:`mig.errors.MigError`.

        ``request`` is the home agent's part of the prepare message. ``used`` lists the parts of mapped files to prefetch.
        """
        if what := await backlog.lasting(self.pid, self.members):
            hint = "move it when that connection has been accepted"
            raise CannotMove(f"{self.facts.comm} ({self.facts.pid}) cannot be moved now", reasons=[f"it has {what}"], hint=hint)
        self._is_restored_there = not request.get("store")
        self.sandbox.begin(self.facts, self.pid, in_cell=cell_init is not None)
        memory = await self.carrier.prepare()
        used = [(self.sandbox.name(path), pieces) for path, pieces in used]
        ours = SourcesPart(facts=self.facts, used=used, memory_source=dataclasses.asdict(memory) if memory else {})
        await self.dest.ask_for_cell(request | ours.to_map())
        helper = asyncio.ensure_future(self.start_dumper(cell_init))
        try:
            answer = await self.dest.prepared()
            await helper
            if self.facts.semaphores and request.get("store"):
                raise CannotMove(f"{self.facts.comm} ({self.facts.pid}) cannot be stored", reasons=[NOT_SAVED])
            self.dest.check_version(self.facts, self.orphans, is_sandboxed=self.sandbox.is_rebuilt)
            if any(uring.held(p) for p in self.members()):
                io_uring.must_suit(self.dest.rings, io_uring.places(), self.dest.node.name)
            if self.facts.connected and answer.network:
                what = f"{self.facts.comm} ({self.facts.pid}) has network connections, and there it would not have its home's network"
                raise CannotMove(f"{self.dest.node.name} cannot take it", reasons=[f"{what}: {answer.network}"])
            if not answer.shm and self.dest.node.id != request["home"]["id"]:
                await self._refuse_shm_users()
            self._renumbered = self.minds_device and self.dest.device != self.facts.device
            await self._wait_for_device_users()
            is_older = self._has_memory_file and self.dest.restores < MEMORY_FILES
            if self.carrier.mode != "full" and (why := answer.no_pager or f"an older version runs there, and {MEMORY_FILE}" * is_older):
                await self.carrier.close()
                self.carrier = FullDump(f"{self.dest.node.name}: {why}")
        except BaseException:
            helper.cancel()
            await asyncio.gather(helper, return_exceptions=True)  # it ends what it has started
            raise

    async def _refuse_shm_users(self) -> None:
        """Raise :class:`CannotMove` if the tree uses a name in /dev/shm, which an older destination cannot provide."""
        # a guest's age counts from its last arrival
        since = time.time() - self.facts.age_s if not self.settings.starts() and self.at_home else 0.0
        if name := await asyncio.to_thread(shm.name_in_use, self.pid, self.facts.uid, since):
            why = f"{self.dest.node.name} runs an older version, where it would not find {name}"
            raise CannotMove(why, hint="update it, or take another node")

    async def start_dumper(self, cell_init: int | None = None) -> None:
        """Create the work directory, start the dump helper, and import everything that is needed during the pause."""
        self.work = workdir.make(self.mid, "source", self.facts.rss)
        self.img_fd = os.open(self.img, os.O_RDONLY | os.O_DIRECTORY | os.O_CLOEXEC)
        layout.image("core")  # imported here: 0.1 s that would otherwise fall into the freeze
        owner = as_owner.of(self.facts) if self.at_home else None
        self.dumper = await Dumper.start(self.img_fd, cell_init=cell_init, sandbox=self.sandbox.root, owner=owner)
        await self.search_holders()

    async def precopy(self) -> None:
        """Do everything that can precede the freeze: send memory, read what is slow to read, and warm up caches."""
        assert self.dumper is not None
        await self._wait_for_writes()  # write tracking begins with a stop
        with self.injecting():
            moved = await self.carrier.precopy()
        self.bytes, self.rounds = self.bytes + moved.bytes, moved.rounds
        self._shim = not layout.shim_problem()
        if self.dest.shares and self.dest.sock is not None and self._shim and not native.problem():
            await self.shared.send(self.dest.sock, self.group.procs(), self.wanted[1])
            self.bytes += self.shared.bytes
        self._takes_calls = faulted.takes_calls(self.group.procs())
        self._builds = await asyncio.to_thread(build_ids.BuildIds, self.group.procs())
        # the next kernel of a stored guest is not known yet
        elsewhere = self.dest.node.kernel != self.node.kernel or self.wanted[0] == LEAVING
        self._other_vdso = elsewhere or await asyncio.to_thread(vdso.foreign, self.group.procs())
        looked, _ = await all_of(self.dumper.look(self.carrier.dump_options().pids, self.facts.pid), self.search_holders())
        self._mapped = {name: private for name, private in looked.mapped.items() if prefetch.is_homes(name)}
        await self._wait_for_writes()
        # last, because names are trusted for a second
        await all_of(self._look_up_at_destination(), self._warm_up(), self._warm_up_locks())
        await self._warm_up_locks()  # again, in case the lookups have outlasted its effect

    async def _warm_up_locks(self) -> None:
        await asyncio.to_thread(mapped_locks.warm_up, self.group.procs(), at_home=self.at_home)

    async def _wait_for_writes(self) -> None:
        """Refuse to cut a blocked write short. An evacuated guest risks it for a socket or terminal, which may never drain."""
        await short_writes.wait_for_large(self.group.procs(), only_pipes=self.wanted[0] == LEAVING)

    def injecting(self) -> contextlib.AbstractContextManager[None]:
        """Wrap the pre-copy, and raise ``MoveFailed`` if its injector has harmed a process."""
        return injection_notes.Reader(self.group.procs()).checked()

    async def _look_up_at_destination(self) -> None:
        if self.dest.looks_up:
            targets = procfs.targets(self.group.procs())
            held = {name for its in targets.values() for name in its.values()}
            only_mapped = [name for name, private in self._mapped.items() if private and name not in held]
            names = [self.sandbox.name(path) for path in (*prefetch.opened(targets), *self._mapped)]
            await self.dest.look_up(names, [] if self.facts.has_view else only_mapped)

    async def _warm_up(self) -> None:
        pause_warmup.run(self.img, self.pid, self.group, is_connected=self.facts.connected)

    async def ship(self, rest: dict[int, bytes]) -> None:
        """Send the images to the destination, with the unread input ``rest`` and the state that CRIU does not save."""
        shared = self.shared.lacking(self.img)
        self.shared.close()
        self.bytes += await self.dest.ship(
            self.img, shared=shared, rest=rest,
            settings=[s.to_map() for s in self.forgotten],
            uses=self.used,
            connections=len(self._plain),
            sockets=self.saved_rests(),
            lacking=self.carrier.lacking(),
            same_mapped=self._dumped is not None and self._dumped.same_mapped,
            cpu_s=self.guest_cpu_s(),
            realtime=time.time_ns(),
        )  # fmt: skip
        await flag_check.begin(self.dumper, self.forgotten)

    def guest_cpu_s(self) -> float:
        """Return the CPU seconds that the frozen guest and its children have used."""
        return procfs.cpu_s_of(self.group.procs())

    async def fill(self) -> None:
        """Have the destination fetch all missing memory before the commit, if none may stay on this node. Raises :class:`Changed`."""
        if why := await flag_check.finish(self.dumper):
            raise Changed(why, hint="try again")
        if self.carrier.to_the_end:
            await self.dest.fill()

    def advance(self) -> None:
        """Record progress of a step after the dump."""
        self._advances += 1

    def ahead(self) -> float:
        """Return the progress counter. That of the pre-copy is the CPU seconds of its helpers, plus the gigabytes of shared memory sent."""
        if self._dumped is not None:
            return self._advances
        return self.carrier.ahead() + self.shared.bytes / 1e9 + (progress.used(self.dumper.pid) if self.dumper is not None else 0.0)

    def verify(self) -> None:
        """Do the last checks before the commit. Raises :class:`mig.errors.MigError`."""
        if procfs.state(self.pid) in (None, "Z"):
            raise MoveFailed("it was killed while it was frozen")
        if not self.group.is_frozen():
            raise MoveFailed("somebody thawed its cgroup meanwhile")
        self.check_captured(self.targets)
        if self._files is not None and (name := self._files.replaced()):
            raise renamed_error([name])
        self._refuse_holders()
        self.last_search.verify()
        self.dest.verify()

    async def write_commit(self) -> None:
        """Write the commit record, after which the destination's copy may run."""
        self.journal.write(COMMIT)

    async def send_go(self) -> None:
        """Send GO and wait for the destination's RUNNING."""
        if self.signals:
            await asyncio.to_thread(self.signals.take)
        self.cpu_there = (await self.dest.go(self.unconfirmed, self.late_signals() or None)).cpu_ms / 1000

    def late_signals(self) -> list[tuple[int, int]]:
        """Return the signals for GO. By default there are none, because the original becomes a deputy, which forwards them."""
        return []

    async def ask_destination(self) -> str:
        """Ask the destination's node for the outcome of this move."""
        answer = await self.dest.ask(self.mid)
        # A node that lost power has lost its journal too, but home knows that the copy was accepted and is lost with the node.
        return "running" if self._copy_accepted else answer

    def hear_of_copy(self) -> None:
        """Record that the destination has told home that its copy is about to run."""
        self._copy_accepted = True

    def moved(self) -> MoveResult:
        """Return the statistics of the completed move, other than its timings."""
        cpu = self.cpu_used() - self.cpu_before + self.cpu_there
        moved: MoveResult = {"bytes": self.bytes, "rounds": self.rounds, "mode": self.carrier.mode, "cpu_ms": round(cpu * 1e3)}
        if self.carrier.why:
            moved["mode_why"] = self.carrier.why
        if self._renumbered:
            moved["renumbered"] = True
        return moved

    def cpu_used(self) -> float:
        """Return the CPU seconds that this process and its helpers have used so far."""
        return procfs.cpu_s(os.getpid())

    async def settled(self, outcome: Outcome) -> None:
        """Record the final outcome, confirm an arrival to the destination, and delete the journal. Call this after all cleanup."""
        if self._dumped is not None:
            summary = "dump: %s ms, %d bytes of memory in the images, %d connections beside them"
            log.info(summary, self._dumped.ms, self._dumped.pages_bytes, len(self._plain))
        if outcome is Outcome.ARRIVED:
            for warning in self._warnings:
                await self.warn(warning)
            self.journal.conclude(ARRIVED)
            await self.dest.known(self.mid)
        else:
            self.journal.conclude(ROLLED_BACK)
        self.journal.forget()

    async def close(self) -> None:
        """Free what the move used on this side; the outcome does not matter.  Idempotent."""
        self.dest.close()
        self.last_search.close()
        self.shared.close()
        if not self.lent:
            inet.close(self.inet.values())
        self.inet = {}
        await self.carrier.close()
        home_locks.forget(self.flocks)
        await self.stop_dumper()
        if self._is_raised:
            self._is_raised = False
            priority.group_ordinary()
        if self.img_fd >= 0:
            os.close(self.img_fd)
            self.img_fd = -1
        if self.work is not None:
            work, self.work = str(self.work), None
            await asyncio.get_running_loop().run_in_executor(None, lambda: shutil.rmtree(work, ignore_errors=True))


def _has_memory_file(pids: Iterable[int]) -> bool:
    return any(kernel_files.is_memory(name) for its in procfs.targets(pids).values() for name in its.values())
