"""Find the users of System V objects (shared memory, semaphores, message queues) from the creator and last-user PIDs in the kernel."""

from __future__ import annotations

import os
import time
from collections.abc import Iterator, Sequence

from mig.kernel import ipc, procfs
from mig.os_errors import shortage

_TICKS = os.sysconf("SC_CLK_TCK")
_CLOCK_S = 2
"""Seconds by which times of the kernel's coarse clock and of a process's start may disagree."""


def used(pids: Sequence[int]) -> dict[int, list[str]]:
    """Return the System V objects that each process of a tree (root first) has created or used, such as ``semaphores 3``, by PID.

    For unused semaphores and queues the kernel records only the creating user and time; one that the root's user created during the
    root's lifetime counts as the root's. A mere lookup leaves no trace (see :mod:`mig.cell.namespaces.ipc`). In a private IPC namespace,
    such as a cell's, all objects count.
    """
    try:
        if procfs.ns(pids[0], "ipc") != procfs.ns(os.getpid(), "ipc"):
            return {pids[0]: found} if (found := _inside(pids[0])) else {}
    except OSError as e:
        if shortage(e):
            raise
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
    """Return all objects in the IPC namespace of ``pid``, except placeholders."""
    with ipc.namespace_of(pid):
        return sorted(what for what, row, _ in _objects() if not ipc.is_placeholder(row))


def _objects() -> Iterator[tuple[str, dict[str, int], list[tuple[int, int]]]]:
    """Yield each object's name, its /proc row, and the (PID, time) of its creator or last users. PID 0 means unknown."""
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
    """Return whether ``pid`` may have created this still unused object. Objects of root are ignored, as they mostly belong to services."""
    if any(row.get(used_at) for used_at in ("otime", "stime", "rtime")) or "cpid" in row or not row["cuid"]:
        return False
    try:
        return row["cuid"] in procfs.status(pid).uids and _lived(pid, row["ctime"])
    except ProcessLookupError:
        return False


def _lived(pid: int, when: int) -> bool:
    """Return whether the process that has this PID now already existed at time ``when``."""
    try:
        started = time.time() - time.clock_gettime(time.CLOCK_BOOTTIME) + procfs.stat(pid).start / _TICKS
    except ProcessLookupError:
        return False
    return when + _CLOCK_S >= started
