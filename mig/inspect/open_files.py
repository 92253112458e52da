"""The descriptors of all processes of this machine."""

from __future__ import annotations

import contextlib
import time
from collections.abc import Callable, Container, Iterable, Iterator, Set
from typing import NamedTuple

from mig.kernel import libc, procfs
from mig.kernel.process_scan import IdleCache, cpu_ns
from mig.os_errors import suppress_unless_shortage
from mig.process_names import NAMES, STANDBY

_FILE_SERVER = NAMES["mig.agent.fileserver"]
_MAX_PASSES, _EQUAL_PASSES = 64, 12
"""The most reads of a running process's descriptors, and the number of equal ones in a row which shows that it leaves them alone."""


class _Table(NamedTuple):
    read_at: float  # monotonic
    activity: object
    unnamed: dict[int, str]  # pipes, sockets and anonymous inodes, whose link targets never change
    named: dict[int, str]
    inodes: dict[int, int]  # of the named ones, filled on demand
    is_file_server: bool = False


def _read(pid: int) -> _Table:
    table = _Table(time.monotonic(), activity(pid), {}, {}, {})
    if (name := procfs.comm(pid)) in (STANDBY, _FILE_SERVER) and procfs.status(pid).uids[0] == 0:
        return table._replace(is_file_server=name == _FILE_SERVER)
    for fd, target in procfs.targets([pid]).get(pid, {}).items():
        (table.named if target[:1] == "/" else table.unnamed)[fd] = target
    return table


_tables = IdleCache(_read)


def scan(
    but: Container[int], *, named: bool, file_servers: bool = False, is_likely: Callable[[int], bool] = lambda pid: False,
    wanted: Set[str] = frozenset(), cached: bool = True, among: Iterable[int] | None = None, inodes: Container[int] | None = None,
) -> Iterator[tuple[int, dict[int, str]]]:  # fmt: skip
    """Yield the PID and the link targets of all processes ``but`` these, or only ``among`` those. Blocking. Do not change the results.

    Paths are included only if ``named``, and ``file_servers`` only on request. Those have a descriptor for each file that they cache, and
    a guest's agent has the ones that it shares. Files with other ``inodes`` than these may be left out.

    One pass misses a descriptor that is renumbered meanwhile, as by each redirection in a shell. So a process that ``is_likely`` to have
    what the caller seeks is yielded again, until it has slept through a whole pass and the caller's use of it.

    Stolen time can hide another process's run. So its descriptors of ``wanted`` targets are verified, or without ``cached`` all of them.
    """

    def is_stale(pid: int, table: _Table) -> bool:
        return not cached or _has_changed(pid, table.unnamed, wanted) or (named and _has_changed(pid, table.named, wanted))

    began = time.monotonic()
    for pid, table in _tables.scan(but, is_stale, among):
        if table.is_file_server and file_servers:
            yield pid, procfs.targets([pid]).get(pid, {})
        elif named:
            yield pid, table.unnamed | (table.named if table.read_at >= began else _present_names(pid, table, inodes))
        else:
            yield pid, table.unnamed
        if is_likely(pid) and not table.is_file_server and _has_run(pid, table.activity):
            yield from ((pid, targets) for targets in _reread(pid))


def _has_changed(pid: int, targets: dict[int, str], wanted: Set[str]) -> bool:
    if wanted.isdisjoint(targets.values()):
        return False
    try:
        return any(procfs.readlink(f"/proc/{pid}/fd/{fd}") != target for fd, target in targets.items() if target in wanted)
    except OSError:
        return True


def activity(pid: int) -> object:
    """Return a value that changes when a process runs. On a virtual machine its CPU clock omits a run that falls into stolen time."""
    with contextlib.suppress(ProcessLookupError, PermissionError):
        return cpu_ns(pid), procfs.status_lines(pid, b"voluntary_ctxt_switches", b"nonvoluntary_ctxt_switches")
    return None


def _has_run(pid: int, before: object) -> bool:
    with contextlib.suppress(ProcessLookupError, PermissionError):
        if procfs.state(pid) == "R" or procfs.syscall(pid, pid) is None:  # the latter waits until a sleeper has left its CPU
            return True
    return activity(pid) != before  # last: only a sleeper's counters are exact


def _reread(pid: int) -> Iterator[dict[int, str]]:
    last, equal = None, 0
    for _ in range(_MAX_PASSES):
        before = activity(pid)
        yield (targets := procfs.targets([pid]).get(pid, {}))
        last, equal = targets, equal + 1 if targets == last else 1
        if equal == _EQUAL_PASSES or not _has_run(pid, before):
            return


def threads_with_own_table(pid: int) -> Iterator[int]:
    """Yield the threads of a process whose descriptors /proc/PID does not show, because they have unshared them."""
    with suppress_unless_shortage():  # it has exited
        first = procfs.live_thread(pid)
        for tid in procfs.threads(pid):
            with contextlib.suppress(ProcessLookupError):
                if tid not in (pid, first) and libc.kcmp(first, tid, libc.KCMP_FILES):
                    yield tid


def _present_names(pid: int, table: _Table, inodes: Container[int] | None) -> dict[int, str]:
    """Read the paths again, because any process may have renamed or removed the files."""
    fds = [fd for fd in table.named if inodes is None or fd not in table.inodes or table.inodes[fd] in inodes]
    found, tid = {}, procfs.live_thread(pid) if fds else pid
    for fd in fds:
        try:
            found[fd] = procfs.readlink(link := f"/proc/{tid}/fd/{fd}")
            if inodes is not None and fd not in table.inodes:
                table.inodes[fd] = libc.identity(link)[1]
        except OSError:
            continue  # closed meanwhile
    return found
