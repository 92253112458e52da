"""Save and restore the process attributes that CRIU does not (``ionice``, ``taskset``, ``setarch``, …).

The attributes are read while the process is frozen, and set at the destination before it resumes. Only values that differ from the
default are sent, which usually means none. Most can be set from outside; the rest (:attr:`Setting.inner`) need injected system calls.
"""

from __future__ import annotations

import contextlib
import errno
import logging
import os
from collections.abc import Callable, Collection, Iterable, Iterator, Mapping
from dataclasses import field
from pathlib import Path
from typing import Any

from mig import losses
from mig.cpu import numbers
from mig.criu import hide_memory, images, io_uring, layout, pkeys, timers
from mig.deputy.restart_syscalls import FUTEX_CMD_MASK, NR_FUTEX
from mig.kernel import libc, procfs, robust
from mig.kernel.ptrace import InjectedError, Tracee
from mig.model import Mapped
from mig.records import record

log = logging.getLogger(__name__)

SLACK, CORE = 50_000, 0x33
"""The default timer slack in nanoseconds, and the default coredump_filter."""
REAL_TIME_IO, HIGHEST_IO = 1, 2 << 13
"""The real-time I/O class, which only root may set, and the highest best-effort priority, which replaces it."""
PR_SET_SPECULATION_CTRL, PR_SET_MEMORY_MERGE = 53, 67
MAP_LOCKED, MLOCK_ONFAULT = 0x2000, 1
_SPECULATION = {
    "Speculation_Store_Bypass": (0, {"thread mitigated": 4, "thread force mitigated": 8}),
    "SpeculationIndirectBranch": (1, {"conditional disabled": 4, "conditional force disabled": 8}),
}
"""By /proc/PID/status line: the prctl speculation feature, and the request (PR_SPEC_DISABLE, PR_SPEC_FORCE_DISABLE) behind each value."""
_OF_THE_KERNEL = ("[vdso]", "[vvar]", "[vvar_vclock]", "[vsyscall]")
_NONE = "0 kB"
_KEYS = "memory protection key"
_PI_FUTEXES = {6: 1, 7: 1, 8: 1, 11: 2, 12: 2, 13: 1}
"""How many futexes FUTEX_LOCK_PI, UNLOCK_PI, TRYLOCK_PI, WAIT_REQUEUE_PI, CMP_REQUEUE_PI and LOCK_PI2 take."""
_EXIT_CALLS = (28, 60)
"""madvise and exit, with which glibc ends a thread."""
_LATER = 0
"""A pseudo TID for the attributes of threads that are created later, and of the whole job."""


@record()
class Setting(Mapped):
    """The attributes of thread ``tid`` (in-cell TID). The fields after ``cpus`` belong to the process, and only its main thread has
    them.
    """

    tid: int
    io: int = 0  # as ioprio_get(2) tells it
    slack: int = SLACK  # ns
    slice: int = 0  # ns of the scheduler's; 0: the ordinary one
    futexes: list[int] = field(default_factory=list)  # addresses for :meth:`Settings.fault_in_futexes`
    cpus: list[int] = field(default_factory=list)  # to which it is bound at home; elsewhere it may use all
    fewest_cpus: int = 0  # of the whole job: the smallest CPU count among its nodes so far; 0: an older version does not tell
    cpu_ms: list[int] = field(default_factory=list)  # of the whole job: PID and CPU time on all nodes, for each process; empty: unknown
    core: int = CORE
    personality: int = 0
    merges: bool = False  # equal pages with others (PR_SET_MEMORY_MERGE)
    speculation: list[int] = field(default_factory=list)  # what prctl(2) was told to switch off, and how: which, how, …
    on_fault: list[int] = field(default_factory=list)  # memory whose pages are locked when they are touched (mlock2(2)): start, end, …
    sealed: list[int] = field(default_factory=list)  # memory that may not be changed any more (mseal(2)), likewise
    keys: list[int] = field(default_factory=list)  # protection keys that its threads have rights for (mig.criu.pkeys)
    keyed: list[int] = field(default_factory=list)  # memory with a protection key: start, end, protection, key, …
    pkru: int = 0  # the main thread's rights, if there are keys
    rings: list[int] = field(default_factory=list)  # its io_uring (mig.criu.io_uring.Ring): one after the other
    ring_places: list[int] = field(default_factory=list)  # where the kernel had their counters
    timers: list[int] = field(default_factory=list)  # its armed timerfds (mig.criu.timers.Deadline): one after the other
    start: int = 0  # of the process, in ticks as it sees it itself; 0: an older version does not tell

    def to_map(self) -> dict[str, Any]:
        """Return the non-default fields as a map. This keeps the pause short for a tree with thousands of threads."""
        return {name: value for name, value in vars(self).items() if name == "tid" or value != _USUAL[name]}

    @property
    def inner(self) -> bool:
        """Whether some attribute can only be set by the process itself."""
        return bool(self.personality or self.merges or self.speculation or self.on_fault or self.sealed or self.rings or self.has_keys)

    @property
    def has_keys(self) -> bool:
        """Whether the process has allocated memory protection keys."""
        return bool(self.keys or self.keyed)


_USUAL = vars(Setting(0))


class Settings:
    """The attributes of all threads of one guest. ``came`` is what it arrived with, or None for a process that never left home."""

    def __init__(self, came: list[Setting] | None = None) -> None:
        self.came = came
        self.imposed: list[set[int]] = []
        """The CPU masks that threads have from :mod:`mig.cell.resources.cpu_confinement`, and not by their own choice."""

    @classmethod
    def from_wire(cls, settings: Any) -> Settings:
        """Parse the attributes in the Images message; an older version sends none. Raises ``ValueError`` or ``TypeError``."""
        out = []
        for m in settings or []:
            if not isinstance(m, dict):
                raise TypeError(f"{type(m).__name__} instead of a map")
            checked: dict[str, Any] = {k: [int(i) for i in v] if isinstance(v, list) else int(v) for k, v in m.items() if k in _USUAL}
            out.append(Setting(**checked))
        return cls(out)

    # -- the source ------------------------------------------------------------------------------------------------------------

    def read(self, pids: Iterable[int], sealed: Collection[int] = (), ringed: Collection[int] = (), *, at_home: bool) -> list[Setting]:
        """Return the non-default attributes of the frozen processes ``pids``, for sending with the images.

        ``sealed`` and ``ringed`` name the processes with seals or protection keys, which are slow to detect, and those with an io_uring.
        """
        ordinary = libc.sched_getattr(0).sched_runtime
        everywhere = set(range(os.cpu_count() or 1))
        brought = {s.tid: s.cpus for s in self.came or []}
        found = []
        for pid in pids:
            with contextlib.suppress(ProcessLookupError, FileNotFoundError):
                for tid in procfs.threads(pid):
                    status = procfs.status(pid, tid)
                    s = _thread(pid, tid, status, ordinary)
                    if tid == pid and (pid in sealed or status.fields.get("VmLck", _NONE) != _NONE):
                        _memory(pid, s)
                    if tid == pid and pid in ringed:
                        s.rings, s.ring_places = io_uring.packed(io_uring.read(pid)), io_uring.places()
                    bound, earlier = os.sched_getaffinity(tid), brought.get(s.tid, brought.get(_LATER, []))
                    s.cpus = earlier if bound in self.imposed else sorted(bound) if bound < everywhere else [] if at_home else earlier
                    found.append(s)
        masks = {tuple(s.cpus) for s in found}
        here = numbers.count()
        found.append(Setting(_LATER, cpus=found[0].cpus if len(masks) == 1 else [], fewest_cpus=min(self.fewest_cpus or here, here)))
        return [s for s in found if len(s.to_map()) > 1]

    # -- the destination -------------------------------------------------------------------------------------------------------

    def apply(self, pids: Iterable[int], *, at_home: bool, trusted: bool) -> None:
        """Set the attributes that can be set from outside, while the guest is frozen. ``trusted`` allows those that need root."""
        pids = list(pids)
        if at_home and (cpus := next((s.cpus for s in self.came or [] if s.tid == _LATER), None)):
            for pid in pids:
                with contextlib.suppress(OSError):  # it has exited; CPUs that are missing are reported below
                    for tid in procfs.threads(pid):
                        os.sched_setaffinity(tid, cpus)
        for s, _, tid in self._here(pids):
            if s.io:
                with _optional(s, "I/O priority"):
                    libc.ioprio_set(tid, s.io if trusted or s.io >> 13 != REAL_TIME_IO else HIGHEST_IO)
            if s.slack != SLACK:
                with _optional(s, "timer slack"):
                    Path(f"/proc/{tid}/timerslack_ns").write_text(str(s.slack))
            if s.core != CORE:
                with _optional(s, "core dump filter"):
                    Path(f"/proc/{tid}/coredump_filter").write_text(hex(s.core))
            if s.slice:
                with _optional(s, "time slice"):
                    attributes = libc.sched_getattr(tid)
                    attributes.sched_runtime = s.slice
                    libc.sched_setattr(tid, attributes)
            if s.timers:
                with _optional(s, "timers' deadlines", warns=True):
                    timers.rearm(tid, s.timers)
            if s.cpus and at_home:
                with _optional(s, "CPU affinity"):
                    os.sched_setaffinity(tid, s.cpus)

    @property
    def has_futexes(self) -> bool:
        """Whether :meth:`fault_in_futexes` has anything to do."""
        return any(s.futexes for s in self.came or [])

    def fault_in_futexes(self, pids: Iterable[int]) -> None:
        """Fetch the pages of the threads' priority-inheriting futexes, robust mutexes and clear_child_tid.

        Those calls do not wait for a missing page. They fail with ``EFAULT``, and glibc then takes the mutex as locked. Nor does a thread's
        exit, which then leaves its mutexes locked and blocks ``pthread_join`` for ever. Blocks, and raises ``OSError``.
        """
        for s, pid, _ in self._here(pids):
            for address in s.futexes:
                try:
                    libc.process_vm_readv(pid, address, 4)
                except OSError as e:
                    if e.errno != errno.EFAULT:  # else it is not mapped, and the call fails as it would have
                        raise

    @property
    def fewest_cpus(self) -> int:
        """The smallest CPU count among the job's earlier nodes, or 0 if that is unknown."""
        return max((s.fewest_cpus for s in self.came or []), default=0)

    def cpu_times(self) -> dict[int, int]:
        """Return the CPU milliseconds that each process had used at its arrival, by in-cell PID. Empty after a node of an older version."""
        return next((dict(zip(s.cpu_ms[::2], s.cpu_ms[1::2], strict=False)) for s in self.came or [] if s.cpu_ms), {})

    def add_cpu_times(self, found: list[Setting], pids: Iterable[int]) -> list[Setting]:
        """Add the CPU times of the frozen processes ``pids``, with those of their reaped children, to the result of :meth:`read`."""
        if (earlier := self.cpu_times()) or self.came is None:
            job = next(s for s in found if s.tid == _LATER)
            for pid in pids:
                with contextlib.suppress(ProcessLookupError, FileNotFoundError):
                    inner = procfs.inner(pid, pid)
                    job.cpu_ms += inner, earlier.get(inner, 0) + round(procfs.cpu_s_of([pid]) * 1000)
        return found

    def own_cpus(self) -> dict[int, list[int]]:
        """Return the CPUs to which threads have bound themselves, by in-cell TID, unless all threads have the same."""
        masks = {s.tid: s.cpus for s in self.came or [] if s.cpus}
        return {} if _LATER in masks else masks

    def confine(self, allowed: set[int], *, keep: bool) -> None:
        """Bind all threads to the CPUs ``allowed`` at home. ``keep``: except those that are bound to some of them already."""
        cpus = sorted(allowed) if allowed < set(range(os.cpu_count() or 1)) else []
        job = Setting(_LATER, cpus=cpus, fewest_cpus=self.fewest_cpus, cpu_ms=[n for pair in self.cpu_times().items() for n in pair])
        self.came = [s for s in self.came or [] if s.tid != _LATER] + [job]
        for s in self.came:
            s.cpus = s.cpus if keep and s.cpus and set(s.cpus) <= allowed else cpus

    def starts(self) -> dict[int, int]:
        """Return the original start time of each process. See :mod:`mig.cell.namespaces.start_times`."""
        return {s.tid: s.start for s in self.came or [] if s.start}

    @property
    def inner(self) -> bool:
        """Whether :meth:`apply_inside` has anything to do."""
        return any(s.inner for s in self.came or [])

    def apply_inside(self, pids: Iterable[int], thaw: Callable[[], None], release: Callable[[Tracee], None] = Tracee.detach) -> None:
        """Set the remaining attributes by injected system calls.

        ``thaw`` is called once all affected threads are seized, and ``release`` with each of them at the end.
        """
        caught: list[tuple[Setting, Tracee]] = []
        leaders = set(pids := list(pids))
        try:
            for s, pid, _ in self._here(pids):
                for tid in procfs.threads(pid) if s.inner else ():
                    caught.append((s, Tracee(tid)))
                    caught[-1][1].stop()
        except OSError as e:
            log.warning("not all settings can be made: %s", e)
            for s in self.came or []:
                if (s.rings or s.has_keys) and all(s is not other for other, _ in caught):
                    _report_loss(s, "io_uring" if s.rings else _KEYS, e)
                elif s.personality and not isinstance(e, ProcessLookupError) and all(s is not other for other, _ in caught):
                    losses.warn(f"process {s.tid} lost its personality in a move ({e.strerror or e})")
        finally:
            thaw()
        for s, t in caught:
            try:
                if s.rings and t.tid in leaders:
                    io_uring.make(t, io_uring.unpacked(s.rings))  # before a thread runs that may use them
            except OSError as e:
                _report_loss(s, "io_uring", e)
            try:
                if s.has_keys and t.tid in leaders:
                    pkeys.restore(t, s.keys, s.pkru, s.keyed)  # before its memory is sealed
            except OSError as e:
                _report_loss(s, _KEYS, e)
        for s, t in caught:
            try:
                _inject(t, s)
            except OSError as e:
                log.warning("thread %d does not have all of its settings: %s", t.tid, e)
            finally:
                with contextlib.suppress(ProcessLookupError):
                    release(t)

    def _here(self, pids: Iterable[int]) -> Iterator[tuple[Setting, int, int]]:
        """Yield each non-default setting with the host PID and TID of its thread."""
        wanted = {s.tid: s for s in self.came or [] if s.tid != _LATER and s != Setting(s.tid, start=s.start)}
        for pid in pids if wanted else ():
            with contextlib.suppress(ProcessLookupError):
                for tid in procfs.threads(pid):
                    if (s := wanted.get(procfs.inner(pid, tid))) is not None:
                        yield s, pid, tid


def with_starts(settings: list[Setting], starts: dict[int, int]) -> list[Setting]:
    """Add each process's start time to ``settings``, creating entries as needed, and return them."""
    known = {s.tid for s in settings}
    all_of_them = [*settings, *(Setting(pid) for pid in starts if pid not in known)]
    for s in all_of_them:
        s.start = starts.get(s.tid, 0)
    return all_of_them


def add_futexes(settings: list[Setting], cores: Mapping[int, Any]) -> None:
    """Add the futexes that the kernel may access for a thread in ``cores`` before it touches them. Creates entries as needed."""
    futexes = {tid: found for tid, core in cores.items() if (found := _next_futexes(core))}
    settings += [Setting(tid) for tid in futexes.keys() - {s.tid for s in settings}]
    for s in settings:
        s.futexes += futexes.get(s.tid, [])


def _next_futexes(core: Any) -> list[int]:
    regs = core.thread_info.gpregs
    if regs.ax == NR_FUTEX:
        return [regs.di, regs.r8][: _PI_FUTEXES.get(regs.si & FUTEX_CMD_MASK, 0)]
    may_exit = not core.HasField("tc") and (regs.ax != regs.orig_ax or regs.ax in _EXIT_CALLS)  # else it resumes in a blocked call
    return [core.thread_info.clear_tid_addr] if may_exit and core.thread_info.clear_tid_addr else []


def add_timers(settings: Iterable[Setting], deadlines: Mapping[int, list[int]]) -> None:
    """Add the result of :func:`mig.criu.timers.deadlines` to ``settings``, which have an entry for each process."""
    for s in settings:
        s.timers = deadlines.get(s.tid, [])


def add_keys(img_dir: str, cores: Mapping[int, Any], settings: Iterable[Setting], pids: Iterable[int]) -> None:
    """Add what the images tell of protection keys to ``settings``, which have an entry for each of the frozen processes ``pids``."""
    allocated = pkeys.allocated(img_dir, cores)
    here = {procfs.inner(pid): pid for pid in pids} if allocated else {}
    for s in settings:
        s.keys = sorted(allocated.get(s.tid, ()))
        if s.keys and not s.keyed:  # it may have started since the survey
            s.keyed = pkeys.mappings(hide_memory.read_areas(here[s.tid]))
        if s.has_keys:
            s.pkru = pkeys.pkru_of(cores[s.tid])


def unlock(img_dir: str, settings: Iterable[Setting]) -> None:
    """Clear MAP_LOCKED in the images for lock-on-fault memory, which CRIU would otherwise populate completely."""
    for s in settings:
        if s.on_fault:
            path = Path(img_dir) / f"mm-{s.tid}.img"
            magic, (mm,) = images.read_entries(path, layout.image("mm").mm_entry)
            starts = set(s.on_fault[::2])
            for area in mm.vmas:
                if area.start in starts:
                    area.flags &= ~MAP_LOCKED
            images.write_entries(path, magic, [mm])


@contextlib.contextmanager
def _optional(s: Setting, what: str, *, warns: bool = False) -> Iterator[None]:
    """Go on if a setting cannot be made, as on an older kernel. ``warns``: the user is told, because the program may depend on it."""
    try:
        yield
    except OSError as e:
        tell = losses.warn if warns and not isinstance(e, ProcessLookupError) else log.warning
        tell(f"thread {s.tid} lost its {what} in a move ({e.strerror or e})")


def _report_loss(s: Setting, what: str, e: OSError) -> None:
    losses.report(f"process {s.tid} lost its {what} in a move ({e.strerror or e}), and runs on without it")


def _pairs(flat: list[int]) -> Iterator[tuple[int, int]]:
    return zip(flat[::2], flat[1::2], strict=False)


def _thread(pid: int, tid: int, status: procfs.Status, ordinary: int) -> Setting:
    s = Setting(status.nspid[-1], slack=int(procfs.read(f"/proc/{tid}/timerslack_ns")), futexes=robust.used_at_exit(tid))
    if (io := libc.ioprio_get(tid)) >> 13:
        s.io = io
    attributes = libc.sched_getattr(tid)
    if attributes.sched_policy in (os.SCHED_OTHER, os.SCHED_BATCH) and attributes.sched_runtime != ordinary:
        s.slice = attributes.sched_runtime
    if tid == pid:
        s.core = int(procfs.read(f"/proc/{pid}/coredump_filter"), 16)
        s.personality = int(procfs.read(f"/proc/{pid}/personality"), 16)
        with contextlib.suppress(FileNotFoundError):  # before Linux 6.1
            s.merges = b"ksm_merge_any: yes" in procfs.read(f"/proc/{pid}/ksm_stat")
        for name, (which, words) in _SPECULATION.items():
            if how := words.get(status.fields.get(name, "")):
                s.speculation += [which, how]
    return s


def _memory(pid: int, s: Setting) -> None:
    s.keyed = pkeys.mappings(areas := hide_memory.read_areas(pid))
    for a in areas:
        flags, where = a.flags.split(), (a.mapping.start, a.mapping.end)
        s.on_fault += where if hide_memory.ON_FAULT in flags else ()
        s.sealed += where if hide_memory.SEALED in flags and a.mapping.path not in _OF_THE_KERNEL else ()


def _inject(t: Tracee, s: Setting) -> None:
    """Inject the system calls that set the attributes ``s``. All threads get the process's personality and speculation settings."""
    calls: list[tuple[str, *tuple[int, ...]]] = [("personality", s.personality)] if s.personality else []
    calls += [("prctl", PR_SET_SPECULATION_CTRL, which, how, 0, 0) for which, how in _pairs(s.speculation)]
    calls += [("prctl", PR_SET_MEMORY_MERGE, 1, 0, 0, 0)] if s.merges else []
    calls += [("mlock2", start, end - start, MLOCK_ONFAULT) for start, end in _pairs(s.on_fault)]
    calls += [("mseal", start, end - start, 0) for start, end in _pairs(s.sealed)]
    t.begin()
    try:
        for name, *args in calls:
            try:
                t.syscall(name, *args)
            except InjectedError as e:  # another CPU cannot have its speculation switched off, an older kernel seals nothing
                log.warning("thread %d resumes without one of its settings: %s", t.tid, e)
    finally:
        t.undo()
