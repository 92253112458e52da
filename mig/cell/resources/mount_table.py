"""Detect that a guest reads its cell's mount table, in which one FUSE mount stands for all of home's file systems.

Runtimes (the JVM, Go, .NET) read it in every run to find their cgroup's limits, and Open MPI to find huge pages. Their other opens tell
them from a program that wants home's mounts. Open MPI makes those long before, perhaps on another node, so its library counts too.

libffi reads it at its first callback, as in any Python program that gives one to ctypes. Just before, it probes one mount point of
SELinux, whereas libselinux probes two in every ls(1).

fanotify also reports the opens that a tracepoint misses (:mod:`mig.cell.resources.proc_opens`), but not their flags, and no PID once the
reader has exited. So they are found by their number: fanotify has reported more opens than the tracepoint has counted.
"""

from __future__ import annotations

import asyncio
import contextlib
import errno
import functools
import os
from collections.abc import Iterable
from pathlib import Path

from mig.cell.resources.local_calls import NOT_CRIU
from mig.cell.resources.proc_opens import ProcOpens
from mig.kernel import procfs
from mig.kernel.fanotify import Access
from mig.kernel.tracepoints import Counter, Recorder, Sample, now_ns

_OPENAT = "syscalls/sys_enter_openat"
_STATFS = "syscalls/sys_enter_statfs"
_GRACE_NS = 200_000_000
"""How long a living process has after its read to turn out to be a runtime."""


def _any_of(field: str, *globs: str) -> str:
    return "(" + " || ".join(f'{field} ~ "{glob}"' for glob in globs) + ")"


_path = functools.partial(_any_of, "filename.ustring")
_CGROUP_FILES = ("/cgroup", "/cgroups", "/cpuset")
_TABLES = ("/mounts", "/mountinfo")
_GONE = (errno.EINVAL, errno.ENOENT)
"""The errors of an open of an exited process's table, and also of its ``mountstats`` and ID maps."""
_ALL_OPENS = f"({_path('/proc/*')} && {_path('*/mounts', '*/mountinfo', '*/mountstats', '*id_map')}) || {_path('/etc/mtab')}"
_HWLOC = f"(dfd == {(1 << 32) - 1} || dfd == {(1 << 64) - 1}) && {_path('/proc/*')}"
"""hwloc looks for the cgroup mount, and passes -1 as the directory of its other opens."""
_RUNTIME_FILES = _path("*/openmpi-mca-params.conf", "*/libcoreclr.so")
""".NET looks up its cgroup only if the table has a cgroup mount, and a cell's has none."""
_RUNTIME = f"({_HWLOC}) || ({_path('/proc/*')} && {_path(*('*' + name for name in _CGROUP_FILES))}) || {_RUNTIME_FILES}"
_SELINUX = f"{_any_of('pathname.ustring', '/selinux', '/sys/fs/selinux')} || !{_any_of('pathname.ustring', '*')}"
"""Up to Linux 6.18 a filter cannot read a string whose page is not mapped yet, as in libselinux's first probe. Such a call counts too."""


@functools.cache
def _reads() -> str:
    """Return the filter for the opens of a mount table.

    If the kernel has SELinux, libselinux opens /proc/mounts with ``O_CLOEXEC`` in every ls(1), so such an open does not count there.
    """
    not_selinux = f" && !(flags & {os.O_CLOEXEC})" if b"selinuxfs" in procfs.read("/proc/filesystems") else ""
    in_proc = f"{_path('*/mountinfo', '/proc/*/mounts')} || ({_path('/proc/mounts')}{not_selinux})"
    tools = _any_of("comm", "findmnt", "mountpoint")  # they may use statmount(2) instead
    mtab = f'{_path("/etc/mtab")} && comm != "blender"'  # it fills its file browser in every run, even without a window
    return f"(({_path('/proc/*')} && ({in_proc})) || ({mtab}) || {tools}) && {NOT_CRIU}"


def _uses_open_mpi(pid: int) -> bool:
    with contextlib.suppress(ProcessLookupError):
        return procfs.maps_name(pid, b"/libopen-pal.so")
    return False


class MountTableReads:
    """The detector for the guest in ``cgroup``. The constructor raises like a :class:`Recorder`."""

    def __init__(self, cgroup: Path, proc: ProcOpens) -> None:
        self._readers: dict[int, int] = {}  # the time of its first read by PID
        self._runtimes: set[int] = set()
        self._probing: set[int] = set()  # processes with an odd number of probes, whose next read is libffi's
        self._explained = 0  # the reported opens that the tracepoint has counted too
        with contextlib.ExitStack() as recorders:
            self._opens = recorders.enter_context(contextlib.closing(Counter(_OPENAT, _ALL_OPENS, cgroup=str(cgroup))))
            self._reads, self._runtime_opens, self._probes = (
                recorders.enter_context(contextlib.closing(Recorder(event, condition, fields, cgroup=str(cgroup), pages=pages)))
                for event, condition, fields, pages in (
                    (_OPENAT, _reads(), ["flags"], 8),
                    (_OPENAT, _RUNTIME, [], 16),
                    (_STATFS, _SELINUX, [], 16),
                )
            )
            self._search = proc.search(["*" + name for name in (*_TABLES, *_CGROUP_FILES)], errors=_GONE)
            recorders.callback(self._search.close)
            self._recorders = recorders.pop_all()

    async def add_arrived(self, pids: Iterable[int]) -> None:
        """Find the runtimes among processes whose earlier calls this detector has not seen."""
        self._runtimes.update(await asyncio.to_thread(list, filter(_uses_open_mpi, pids)))  # a page fault may hold up the read

    def read(self) -> bool:
        """Return whether a process other than a runtime has read the table, or may have because records were lost."""
        exited = {pid for pid in self._runtimes | self._probing if procfs.has_exited(pid)}  # first, so that the reads include all of theirs
        reads, is_overrun = self._take_reads()
        for sample in reads:
            self._readers.setdefault(sample.pid, sample.time_ns)
        uncounted = self._uncounted(accesses := self._search.take())
        for pid in filter(None, uncounted):
            self._readers.setdefault(pid, now_ns())
        due = {pid for pid, at in self._readers.items() if now_ns() - at > _GRACE_NS or procfs.has_exited(pid)}
        self._runtimes.update(sample.pid for sample in self._runtime_opens.take()[0])
        self._runtimes.update(access.pid for access in accesses if access.path.endswith(_CGROUP_FILES))
        is_reader_gone = 0 in uncounted and not any(map(procfs.has_exited, self._runtimes))
        self._readers = {pid: at for pid, at in self._readers.items() if pid not in self._runtimes}
        self._runtimes -= exited
        self._probing -= exited
        return is_overrun or is_reader_gone or not due.isdisjoint(self._readers)

    def _uncounted(self, accesses: list[Access]) -> list[int]:
        """Return the PIDs that have opened a table, 0 for one that has exited, unless the tracepoint has counted all these opens."""
        pids = [access.pid for access in accesses if access.path.endswith(_TABLES) or access.error in _GONE]
        reported = self._explained + len(pids)
        self._explained = min(reported, self._opens.read()) if pids else reported
        return pids if reported > self._explained else []

    def _take_reads(self) -> tuple[list[Sample], bool]:
        """Return the new reads that are not libffi's, and whether others may have been lost."""
        until = now_ns()
        (reads, is_overrun), (probes, is_cut) = self._reads.take(until_ns=until), self._probes.take(until_ns=until)
        if is_cut:  # half of a pair would excuse a read
            self._probing.clear()
            return reads, is_overrun
        others = []
        for sample, is_probe in sorted([*((s, False) for s in reads), *((s, True) for s in probes)]):
            if is_probe or (sample.pid in self._probing and sample.values == (os.O_RDONLY,)):  # libffi sets no O_CLOEXEC
                self._probing ^= {sample.pid}
            else:
                others.append(sample)
        return others, is_overrun

    def close(self) -> None:
        """Stop detecting, and forget the reads. Idempotent."""
        self._readers.clear()
        self._recorders.close()
