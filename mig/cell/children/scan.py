"""The process scan: reads the processes of a guest from its host's /proc."""

from __future__ import annotations

import contextlib
import os
import signal
import time
from collections.abc import Callable, Collection
from typing import NamedTuple

from mig.cell.guest import is_reverse_deputy
from mig.deputy.link import MAX_ARGS
from mig.kernel import procfs
from mig.messages.children import Process

MIN_AGE_S = 0.05
"""The age from which the scan reports a process. Most children are gone sooner, and need no deputy."""
_TICKS_PER_S = os.sysconf("SC_CLK_TCK")


class Scan(NamedTuple):
    """The result of one scan."""

    processes: dict[int, Process]
    """The processes to report, by their PID on the host."""
    has_young: bool
    """Whether others were too young."""
    stopped_again: Collection[int] = ()
    """The reverse deputies and group monitors that were continued and stopped since the previous scan, by their PID in the cell."""


class Scanner:
    """Scans one guest repeatedly."""

    def __init__(self) -> None:
        self._known: dict[int, tuple[tuple[int, int, int, int, str], Process]] = {}
        """The latest description of each reported process, and the fields of its ``stat`` that it was derived from."""
        self._switches: dict[int, str] = {}
        """The context switches of each stopped reverse deputy and group monitor."""

    def scan(self, members: Collection[int], is_urgent: Callable[[int], bool]) -> Scan:
        """Describe ``members`` (host PIDs). This can block on the guest's memory, which holds the arguments.

        A young process is included if it is an orphan, or if ``is_urgent`` is true of its PID in the cell.
        """
        born_before = (time.clock_gettime(time.CLOCK_BOOTTIME) - MIN_AGE_S) * _TICKS_PER_S
        known, self._known, has_young = self._known, {}, False
        before, self._switches = self._switches, {}
        for pid in members:
            with contextlib.suppress(ProcessLookupError, PermissionError):  # an exiting process gives either
                stat = procfs.stat(pid)
                if pid in known or stat.start <= born_before or stat.ppid not in members or is_urgent(procfs.inner(pid)):
                    key = stat.start, stat.ppid, stat.pgid, stat.sid, stat.comm
                    old_key, old = known.get(pid, (None, None))
                    self._known[pid] = key, _describe(stat, old, same_ids=key == old_key)
                    if self._known[pid][1].stopped and is_reverse_deputy(pid):
                        self._switches[pid] = procfs.status(pid).fields["voluntary_ctxt_switches"]
                else:
                    has_young = True
        again = [self._known[pid][1].pid for pid, count in self._switches.items() if before.get(pid, count) != count]
        return Scan({pid: process for pid, (_, process) in self._known.items()}, has_young, again)

    def stops_part(self, pid: int) -> bool:
        """Return whether the host PID ``pid`` was a stopped reverse deputy or group monitor in the last scan."""
        return pid in self._switches


def _is_stopped(stat: procfs.Stat) -> bool:
    """A SIGSTOP that is still pending counts, or home would continue the deputy that has just forwarded it."""
    if stat.state == "Z":
        with contextlib.suppress(ProcessLookupError):
            stat = procfs.stat(procfs.live_thread(stat.pid))
    if stat.state not in "RD":
        return stat.state == "T"
    state, pending = procfs.status_lines(stat.pid, b"State", b"ShdPnd")
    return state[0] == b"T" or bool(int(pending[0], 16) >> (signal.SIGSTOP - 1) & 1)


def _describe(stat: procfs.Stat, old: Process | None, *, same_ids: bool) -> Process:
    if old is not None and same_ids:
        pid, ppid, pgid, sid, uid = old.pid, old.ppid, old.pgid, old.sid, old.uid
    else:
        status = procfs.status(stat.pid)
        pid, ppid, uid = status.nspid[-1], 1, status.uids[0]
        pgid, sid = (int(status.fields[name].split()[-1]) for name in ("NSpgid", "NSsid"))
        with contextlib.suppress(ProcessLookupError):  # the next scan sees its new parent
            ppid = procfs.inner(stat.ppid)
    # A command line reads as empty during an exec or exit, and while its page has not arrived.
    args = b"\0".join(procfs.cmdline(stat.pid))[:MAX_ARGS] or (old.args if old is not None else b"")
    return Process(pid=pid, ppid=ppid, pgid=pgid, sid=sid, uid=uid, comm=os.fsencode(stat.comm), args=args, stopped=_is_stopped(stat))
