"""Who uses System V objects (shared memory, semaphores, message queues): the kernel names those who made or used them last."""

from __future__ import annotations

import os
import time
from collections.abc import Iterator, Sequence

from mig.kernel import ipc, procfs

_TICKS = os.sysconf("SC_CLK_TCK")
_CLOCK_S = 2
"""Seconds by which times of the kernel's coarse clock and of a process's start may disagree."""


def used(pids: Sequence[int]) -> dict[int, list[str]]:
    """What the processes of a tree (root first) have made or used: by pid, such as ``semaphores 3``.

    Of semaphores and queues that nobody has used yet the kernel knows only the user who made them, and when: one that the root's user made
    in its lifetime counts as the root's.  What was only looked up tells nothing (see :mod:`mig.cell.namespaces.ipc`).  In a namespace of
    its own, as a
    cell has one, everything is the tree's.
    """
    try:
        if procfs.ns(pids[0], "ipc") != procfs.ns(os.getpid(), "ipc"):
            return {pids[0]: found} if (found := _inside(pids[0])) else {}
    except OSError:
        return {}  # it has ended, or may not be looked into
    out: dict[int, list[str]] = {}
    for what, row, users in _objects():
        if not any(pid for pid, _ in users) and _may_have_made(pids[0], row):
            out.setdefault(pids[0], []).append(f"{what} (unused so far, and made by its user since it started)")
        for pid, when in users:
            if pid in pids and _lived(pid, when) and what not in out.setdefault(pid, []):
                out[pid].append(what)
    return {p: found for p, found in out.items() if found}


def _inside(pid: int) -> list[str]:
    """All that there is in the ipc namespace of ``pid``."""
    with ipc.namespace_of(pid):
        return sorted(what for what, row, _ in _objects() if not ipc.is_placeholder(row))


def _objects() -> Iterator[tuple[str, dict[str, int], list[tuple[int, int]]]]:
    """Each object with the processes that have made or used it last (0: nobody is known), and the seconds at which they did."""
    for kind, name in ipc.KINDS.items():
        for row in ipc.rows(kind):
            if kind == "shm":
                users = [(row[who], max(row["atime"], row["dtime"], row["ctime"])) for who in ("cpid", "lpid")]
            elif kind == "msg":
                users = [(row["lspid"], row["stime"]), (row["lrpid"], row["rtime"])]
            else:
                users = [(ipc.last_pid(row["id"], n), max(row["otime"], row["ctime"])) for n in range(row["nsems"])]
            yield f"{name} {row['id']}", row, users


def _may_have_made(pid: int, row: dict[str, int]) -> bool:
    """Times of use are 0 until the first; pids are 0 also for processes of another pid namespace.  Root's are mostly services'."""
    if any(row.get(used_at) for used_at in ("otime", "stime", "rtime")) or "cpid" in row or not row["cuid"]:
        return False
    try:
        return row["cuid"] in procfs.status(pid).uids and _lived(pid, row["ctime"])
    except ProcessLookupError:
        return False


def _lived(pid: int, when: int) -> bool:
    """Whether the process that has this number now had it then."""
    try:
        started = time.time() - time.clock_gettime(time.CLOCK_BOOTTIME) + procfs.stat(pid).start / _TICKS
    except ProcessLookupError:
        return False
    return when + _CLOCK_S >= started
