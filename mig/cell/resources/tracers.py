"""All detectors of one guest's calls that its cell's kernel executes without telling home."""

from __future__ import annotations

import contextlib
from collections.abc import Awaitable, Callable, Iterable, Iterator
from functools import partial

from mig.cell.children.parent_death import DeathSignals
from mig.cell.children.parent_exit import ParentExit
from mig.cell.children.probes import PidProbes
from mig.cell.children.reporter import ProcessReporter
from mig.cell.guest import Guest
from mig.cell.prepared_cell import PreparedCell
from mig.cell.resources.bindings import BindCalls
from mig.cell.resources.call_warnings import CallWarnings
from mig.cell.resources.cpu_clocks import CpuClocks
from mig.cell.resources.cpu_confinement import CpuConfinement
from mig.cell.resources.denied_ipc import DeniedIpc
from mig.cell.resources.directory_locks import DirectoryLocks
from mig.cell.resources.incomplete_cores import IncompleteCores
from mig.cell.resources.local_calls import StaleOffsets, record_new_watches
from mig.cell.resources.native_builds import NativeBuilds
from mig.cell.resources.offset_queries import OffsetQueries
from mig.cell.resources.pending_opens import PendingOpens
from mig.cell.resources.restored_mappings import RestoredMappings
from mig.cell.resources.size_limits import SizeLimits
from mig.cell.resources.stale_appends import StaleAppends
from mig.cell.resources.sync_calls import SyncCalls
from mig.cell.resources.watches import WatchMonitor
from mig.channels.missed_polls import MissedPolls, is_shared_stdin
from mig.cpu import compatibility, features, native
from mig.criu.process_attrs import Settings
from mig.homefs import ioctls
from mig.kernel.tracepoints import Counter, reusing
from mig.messages.message import Message
from mig.messages.migration import KeepersRequest, Taken
from mig.model import NodeInfo
from mig.network import reuseport
from mig.pids.ranges import PidRange, singles


class Tracers:
    """The detectors for a guest on ``node``. Those that it does not need stay None."""

    def __init__(self, node: str) -> None:
        self._node, self._calls = node, CallWarnings(node)
        self.native_builds = NativeBuilds(node)
        self.cpu_clocks = CpuClocks(node, self._calls.note_failure)
        self.stale_offsets, self.stale_appends = StaleOffsets(self._calls.note_failure), StaleAppends(self._calls.note_failure)
        self.size_limits = SizeLimits(self._calls.note_failure)
        self.restored_mappings = RestoredMappings(self._calls.note_failure)
        self.cpus = CpuConfinement(node)
        self.opens = PendingOpens()
        self.polls = MissedPolls()
        self.cores, self.syncs = IncompleteCores(node), SyncCalls()
        self.denied_ipc = DeniedIpc(node, self._calls.note_failure)
        self.reuseport_programs: Counter | None = None
        self.probes: PidProbes | None = None
        self.parent_death: DeathSignals | None = None
        self.parent_exit = ParentExit(self._calls)
        self.binds: BindCalls | None = None
        self.directory_locks: DirectoryLocks | None = None
        self.watches: WatchMonitor | None = None
        self.offset_queries: OffsetQueries | None = None
        self._watch_processes: Callable[..., None] | None = None  # for a start by exec, once its process exists

    @reusing()
    def start(
        self, host: NodeInfo, prepared: PreparedCell, request: KeepersRequest, children: ProcessReporter,
        tell: Callable[[Message], Awaitable[None]],
    ) -> None:  # fmt: skip
        """Start them before the guest runs. Blocks while another process closes a tracepoint."""
        cgroup, init, facts = prepared.cell.guest_cgroup.path, prepared.cell.init_pid, request.facts
        on_failure = self._calls.note_failure
        self.parent_death = DeathSignals(cgroup, on_failure)
        arrived = singles(pid for pid in (1, facts.ppid, facts.pgid, facts.sid, *facts.tree, *facts.tids) if pid > 0)
        proc, ranges = f"/proc/{init}/root/proc", [children.pid_range] if children.pid_range is not None else []
        self.probes = PidProbes(cgroup, proc, [*arrived, *ranges], tell, on_failure)
        own = [*arrived, *singles(request.relatives or ()), *ranges] if ranges else []
        watch_processes = partial(self._calls.watch_processes, cgroup, proc, own, is_in_proc=facts.is_in_proc)
        if request.start is None:
            watch_processes()
            self.cores.start(cgroup, on_failure)
        else:
            self._watch_processes, children.on_forks = watch_processes, self._calls.note_forks
        self._calls.watch_tables(cgroup, sockets=request.kind == "remote")
        self._calls.watch_signals(cgroup, prepared.cell.spec, request.relatives or ())
        self.cpu_clocks.prepare(cgroup, max(facts.cpu_s, request.cpu_s or 0.0))
        if request.kind == "remote" or request.saves:
            self._calls.watch_birth_times(cgroup, has_older_home=not request.children)
            self.syncs.start(cgroup, on_failure)
        if request.saves:
            self.reuseport_programs = reuseport.count_attachments(cgroup)
        if request.kind == "remote":
            if not native.is_same_cpu(host, request.home):
                self.native_builds.start(cgroup, self._calls.search_opens("/proc/cpuinfo"), on_failure)
            if lacking := compatibility.lacking(host, request.home):
                self._calls.watch_instructions(cgroup, lacking)
            self.denied_ipc.start(cgroup, request.taken or Taken())
            self._calls.watch_leases(cgroup)
            self._calls.watch_mounts(cgroup)
            self._calls.watch_interfaces(cgroup, request.network)
            try:
                self.directory_locks = DirectoryLocks(self._node, prepared.device, tell)
            except OSError as e:
                on_failure(e)
            try:
                self.binds = BindCalls(cgroup)
            except OSError as e:
                on_failure(e)
            try:
                if any(map(is_shared_stdin, facts.externals)):
                    self.polls.start(str(cgroup))
            except OSError as e:
                on_failure(e)
            self.watches = WatchMonitor(record_new_watches(cgroup, on_failure), prepared.root, prepared.device, tell)
            self.offset_queries = OffsetQueries(cgroup, facts.shared_files, on_failure) if facts.shared_files else None

    def on_restored(self, guest: Guest, request: KeepersRequest, settings: Settings) -> None:
        """Start those that need the guest's processes, while these are still frozen."""
        if self._watch_processes is not None:
            self._watch_processes(thread=guest.pid)
        if request.facts.uses == features.NOTHING.text:  # it has not run yet
            self.native_builds.examine(guest.pids())
        self._calls.watch_proc_opens(True)
        self.parent_exit.prepare(guest, request)
        self.cpu_clocks.note_programs(guest.cell.restored, guest.earlier_cpu_s, settings.cpu_times())

    @contextlib.contextmanager
    def dumping(self) -> Iterator[None]:
        """Ignore the opens in the cell's /proc while CRIU dumps."""
        self._calls.watch_proc_opens(False)
        try:
            yield
        finally:
            self._calls.watch_proc_opens(True)

    async def on_resumed(self, guest: Guest) -> None:
        """Examine the processes of a guest that has run before, without prolonging its pause."""
        await self._calls.note_arrived(guest.pids())

    def add_own(self, pids: PidRange) -> None:
        """Note a new range from which the guest's children get their PIDs."""
        self._calls.add_own([pids])
        if self.probes is not None:
            self.probes.add_own(pids)

    def add_relatives(self, pids: Iterable[int]) -> None:
        """Note the other processes of a part's job, which have placeholders in its cell."""
        self._calls.add_own(singles(pids))

    def on_split(self, pids: set[int]) -> None:
        """Note that these processes leave the cell as the descendants of a part."""
        self._calls.remove_own(pids)
        if self.probes is not None:
            self.probes.remove_own(pids)

    def add_root_link(self) -> None:
        """Note that the guest has read or followed a symbolic link to /."""
        self._calls.add_root_link()

    def note_search(self) -> None:
        """Note that the guest has reached /proc through a symbolic link."""
        self._calls.note_search()

    def take_warnings(self) -> list[str]:
        """Return the warnings that have become due. Each is returned once."""
        seeks = map(ioctls.describe_missed_seek, self.stale_offsets.take())
        others = self.stale_appends, self.size_limits, self.parent_exit, self.polls, self.native_builds, self.cores
        return [*self._calls.take(), *seeks, *(warning for tracer in others for warning in tracer.take())]

    def close(self) -> None:
        """Stop them all. Idempotent."""
        self.stale_appends.close()
        optional = self.reuseport_programs, self.probes, self.parent_death, self.binds, self.watches, self.offset_queries
        always = self._calls, self.parent_exit, self.cpu_clocks, self.stale_offsets, self.size_limits, self.restored_mappings
        for tracer in (*always, *optional, self.directory_locks, self.polls, self.native_builds, self.cores, self.syncs, self.denied_ipc):
            if tracer is not None:
                tracer.close()
