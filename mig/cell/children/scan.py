"""The process scan: reads the processes of a guest from its host's /proc."""

from __future__ import annotations

import contextlib
import os
import time
from collections.abc import Callable, Iterable
from typing import NamedTuple

from mig.deputy.link import MAX_ARGS
from mig.kernel import procfs
from mig.messages.children import Process

MIN_AGE_S = 0.05
"""How long the scan must have known a process before it reports it. Most children are gone sooner, and need no deputy."""


class Scan(NamedTuple):
    """The result of one scan."""

    processes: dict[int, Process]
    """The processes to report, by their PID on the host."""
    has_young: bool
    """Whether others were too young."""


class Scanner:
    """Scans one guest repeatedly."""

    def __init__(self) -> None:
        self._first_seen: dict[int, float] = {}
        self._known: dict[int, tuple[tuple[int, int, int, int, str], Process]] = {}
        """The latest description of each reported process, and the fields of its ``stat`` that it was derived from."""

    def scan(self, members: Iterable[int], is_urgent: Callable[[int], bool]) -> Scan:
        """Describe ``members`` (host PIDs). This can block on the guest's memory, which holds the arguments.

        A young process is included if it is an orphan, or if ``is_urgent`` is true of its PID in the cell.
        """
        now = time.monotonic()
        self._first_seen = {p: self._first_seen.get(p, now) for p in members}
        known, self._known, has_young = self._known, {}, False
        for pid, since in self._first_seen.items():
            with contextlib.suppress(ProcessLookupError):
                stat = procfs.stat(pid)
                if pid in known or now - since >= MIN_AGE_S or is_urgent(procfs.inner(pid)) or _is_orphan(stat, self._first_seen):
                    key = stat.start, stat.ppid, stat.pgid, stat.sid, stat.comm
                    old_key, old = known.get(pid, (None, None))
                    self._known[pid] = key, _describe(stat, old, same_ids=key == old_key)
                else:
                    has_young = True
        return Scan({pid: process for pid, (_, process) in self._known.items()}, has_young)


def _is_orphan(stat: procfs.Stat, members: dict[int, float]) -> bool:
    return stat.ppid not in members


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
    return Process(pid=pid, ppid=ppid, pgid=pgid, sid=sid, uid=uid, comm=os.fsencode(stat.comm), args=args, stopped=stat.state == "T")
