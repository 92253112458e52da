"""The dump of a frozen tree: CRIU's images, the corrections to them, and the state that travels beside them."""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Collection
from pathlib import Path
from typing import Any

from mig.criu import (
    build_ids,
    images,
    io_uring,
    links,
    pipe_data,
    process_attrs,
    record_locks,
    signals,
    unix_ends,
    unlinked,
)
from mig.criu.dumper import Dumper
from mig.criu.process_attrs import Setting, Settings
from mig.criu.semaphores import external_names, mapped_paths, mark_shared
from mig.errors import MigError
from mig.homefs.client import prefetch
from mig.inspect import late_obstacles
from mig.inspect.late_holders import LateHolders
from mig.kernel import as_owner, procfs
from mig.kernel.cgroup import Cgroup
from mig.memory.source.carrier import Carrier, FullDump
from mig.messages.dump_helper import Dumped
from mig.migration import blocked_connects, image_checks
from mig.migration.errors import Changed
from mig.migration.file_identity import FileIdentities
from mig.migration.freezer import Freezer
from mig.migration.peer import Destination
from mig.migration.shared_precopy import SharedPrecopy
from mig.model import NodeInfo, ProcessFacts
from mig.network import plain, socket_state, transient_states
from mig.network import sockets as inet
from mig.tasks import all_of

log = logging.getLogger(__name__)


class DumpStep(Freezer):
    """The part of a move's source that dumps the frozen tree, and undoes that. :mod:`mig.migration.source` prepares it."""

    is_in_cell = False

    def __init__(self, dest: Destination, group: Cgroup, facts: ProcessFacts, pid: int, node: NodeInfo) -> None:
        super().__init__(dest, group, facts, pid, node)
        self.carrier: Carrier = FullDump()
        self.work: Path | None = None
        self.settings = Settings()
        """The process attributes that the guest arrived with on this node."""
        self.at_home = True
        self._is_restored_there = False  # not for a checkpoint, or a guest that is only stored
        self.sealed: set[int] = set()
        self.forgotten: list[Setting] = []
        """The process attributes that CRIU does not save, read during the dump."""
        self.started: dict[int, int] = {}
        """The original start times of processes that were restored on this node, which the dump cannot see."""
        self.dumper: Dumper | None = None
        self.shared = SharedPrecopy()
        self.holders = LateHolders(guest=self.is_in_cell)
        self._links = 0
        self.external_files: Collection[str] = ()
        """CRIU ``--external`` keys of open files whose mounts it would not find."""
        self._semaphore_names: dict[str, int] = {}
        self._builds = build_ids.BuildIds()
        self._mapped: dict[str, bool] = {}
        self._dumped: Dumped | None = None
        self._files: FileIdentities | None = None
        self._plain: dict[int, list[plain.Watch]] = {}
        """The epoll watches of the plain connections, which are moved without CRIU, by socket inode."""
        self._shim = False
        self.rests: list[tuple[inet.Inet, socket_state.Rest]] = []
        """The socket state that CRIU does not save."""
        self.names: list[str] = []
        """The paths of the tree's Unix sockets, which the restore unlinks and binds again."""
        self.bytes = 0

    @property
    def img(self) -> str:
        """The image directory."""
        assert self.work is not None
        return str(self.work / "img")

    @property
    def has_links(self) -> bool:
        """Whether the images refer to temporary names of deleted files, which the first restore removes."""
        return bool(self._links)

    def semaphore_keys(self) -> list[str]:
        """Return the keys of the files that the tree maps on this node for the semaphores that stay at home."""
        return self.facts.semaphores

    def _refuse_holders(self) -> None:
        if self.holders.found:
            raise Changed("another process began to share its files or memory while the move was prepared", reasons=self.holders.found)

    async def dump(self, pid: int, freezer: str) -> Dumped:
        """Have CRIU dump the tree under ``pid`` (in CRIU's PID namespace), and collect the state that CRIU does not save."""
        assert self.dumper is not None
        if self.rings:  # it may have made one since it was asked for
            io_uring.must_suit(self.dest.rings, io_uring.places(), self.dest.node.name)
        if self.holders.found:  # by the time of the restore, that process may have used the object and exited
            await self.search_holders()
            self._refuse_holders()
        if what := transient_states.received(self.inet.values()):
            raise Changed(f"it has just got {what}", hint="try again")
        await self.discard_resets()
        await self.carrier.frozen()
        if self.at_home:
            names = (self.sandbox.path(name) for name in (*prefetch.opened(self.targets), *self._mapped))
            self._files = FileIdentities(names, as_owner.of(self.facts))
        shared, orphans = self.shared.left_out(), [procfs.inner(p) for p in self.orphans()]
        chosen: asyncio.Future[list[tuple[int, int]]] = asyncio.Future()
        self._semaphore_names = external_names(self.targets, self.semaphore_keys())
        external = [*unix_ends.external(e.key for e in self.facts.externals), *self.external_files, *self._semaphore_names]
        dumping = self.dumper.dump(
            pid, freezer, memory=self.carrier.dump_options(), external=external,
            connected=bool(self.inet), shared=shared, plain=chosen if self.inet else None, orphans=orphans,
        )  # fmt: skip
        dumped = asyncio.ensure_future(dumping)
        asyncio.get_running_loop().call_soon(self._choose_plain, chosen)  # when the helper has its order, and before all that follows
        rest = asyncio.ensure_future(self._send_rest())
        try:
            result, _, (found, locks, builds) = await all_of(dumped, self.meanwhile(), self._read_unsaved_state())
            await rest
        finally:
            if not rest.done():
                rest.cancel()
                await asyncio.wait([rest])
        self.sandbox.after_dump(self.img)
        record_locks.save(self.img, locks)
        self.forgotten = process_attrs.with_starts(found, result.starts | self.started)
        process_attrs.unlock(self.img, self.forgotten)
        self._links, self._dumped = result.links, result
        process_attrs.add_futexes(self.forgotten, cores := images.carry_cores(self.img))
        process_attrs.add_timers(self.forgotten, self.deadlines)
        process_attrs.add_keys(self.img, cores, self.forgotten, self.targets)
        if self._is_restored_there and any(s.has_keys for s in self.forgotten):
            self.dest.check_protection_keys()
        signals.ignore_trap_in_images(self.img, map(procfs.inner, self.ignoring_trap))
        blocked_connects.complete(self.img, cores, self.targets, self.inet)
        image_checks.check(self.img, cores, self.targets, {e.key for e in self.facts.externals})
        if not self._is_restored_there:
            image_checks.check_descriptors(self.targets)
        await all_of(self.carrier.dumped(result), self._carry_files(builds))
        return result

    def check_services(self) -> None:
        """After the dump, raise :class:`Changed` if an external socket has lost its peer. CRIU's restore would wait for that for ever."""
        if late_obstacles.has_lost_peer(self.pid, self.targets, {e.key for e in self.facts.externals if e.kind == "socket"}):
            raise Changed("a service closed its connection while the move was prepared", hint="try again")

    def _choose_plain(self, chosen: asyncio.Future[list[tuple[int, int]]]) -> None:
        places = []
        try:
            if self.dest.connects and self._shim and (found := plain.choose(self.inet, self.targets)):
                device = plain.device(self.inet)
                self._plain, places = found, [(device, ino) for ino in found]
        except OSError as e:
            log.warning("all connections are left to CRIU: %s", e)
        finally:
            chosen.set_result(places)

    async def _carry_files(self, builds: dict[str, list[int]]) -> None:
        if self.facts.semaphores:
            mark_shared(self.img, self._semaphore_names | mapped_paths(self.targets, self.semaphore_keys()), self.facts.externals)
        if not self.at_home:
            unlinked.from_cell(self.img)
        self.names = images.carry_files(self.img, {self.sandbox.name(path): build for path, build in builds.items()})
        if unread := pipe_data.without_readers(self.img, {e.key for e in self.facts.externals}):
            await asyncio.to_thread(pipe_data.add, self.img, unread, list(self.targets), as_owner.of(self.facts))
        if pipe_data.exists(self.img):
            await asyncio.to_thread(pipe_data.mark_awaiting, self.img, list(self.targets))

    async def meanwhile(self) -> None:
        """Do a subclass's additional work while CRIU dumps. The default does nothing."""

    def saved_rests(self) -> list[dict[str, Any]]:
        """Return the socket state that travels beside the images."""
        return [vars(r) for r in (*(r for _, r in self.rests), *self.unix_rests)]

    async def _read_unsaved_state(self) -> tuple[list[Setting], list[images.Lock], dict[str, list[int]]]:
        """Read the socket state, process attributes, locks and build IDs that CRIU does not save."""

        def read() -> tuple[list[Setting], list[images.Lock], dict[str, list[int]]]:
            others = [s for ino, s in self.inet.items() if ino not in self._plain]
            if reasons := late_obstacles.reasons(self.pid, self.targets, self.inet, self._plain, guest=self.is_in_cell):
                raise Changed("it changed while the move was prepared", reasons=reasons)
            self.rests = socket_state.read(others)  # to be given back even if the dump fails
            settings = self.settings.read(self.targets, self.sealed, self.rings, at_home=self.at_home)
            return self.settings.add_cpu_times(settings, self.targets), record_locks.read(self.targets), self._builds.current()

        return (await all_of(asyncio.to_thread(read), self.check_mapped_locks()))[0]

    async def check_mapped_locks(self) -> None:
        """Refuse, or warn of, the locks that only a mapping of the frozen tree may hold (:mod:`mig.migration.mapped_locks`)."""
        raise NotImplementedError

    async def _send_rest(self) -> None:
        """Send the plain connections, and the shared memory that has changed since its pre-copy."""
        if self.dest.sock is not None:
            await asyncio.sleep(0)  # CRIU is told first
            try:
                await self.dest.send_connections(plain.save((self.inet[ino], watches) for ino, watches in self._plain.items()))
            except plain.NotPlain as e:
                raise Changed(str(e), hint="try again") from e
            before = self.shared.bytes
            await self.shared.rest(self.dest.sock)
            self.bytes += self.shared.bytes - before

    async def undo_dump(self) -> None:
        """Undo the dump's side effects: remove the links that it created, and put back the data read from sockets."""
        if self._dumped is None:
            await self.stop_dumper()  # a CRIU that is still at work leaves the tree frozen: nobody may thaw it before
        socket_state.give_back(self.rests)
        self.rests = []
        if self.dumper is not None and self._links:
            self._links = 0
            try:
                await self.dumper.forget()
            except (MigError, OSError):
                if not self.at_home:
                    raise
                links.remove(self.img, as_owner.of(self.facts))

    async def stop_dumper(self) -> None:
        """Stop the dump helper. Idempotent."""
        if self.dumper is not None:
            await self.dumper.close()
            self.dumper = None
