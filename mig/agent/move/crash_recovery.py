"""Recovery of a process whose agent died in the middle of its first move.

The journal decides. Without a COMMIT record no other copy can ever run, so the process is thawed and continues at home. With one, the
destination is asked until it knows the outcome, and only the answer ``aborted`` allows a thaw. ``running`` means that the guest ran
there and died with its agent (without one it has no terminal, files or exit status), so the frozen original and its descendants are
killed too.
"""

from __future__ import annotations

import asyncio
import contextlib
import logging
import os
import signal
from pathlib import Path
from typing import Any

from mig.agent.move.held_memory import end_group
from mig.agent.move.home_source import leave
from mig.deputy import restart_syscalls
from mig.homefs.special import socket_names
from mig.kernel import pidfd
from mig.kernel.cgroup import Cgroup
from mig.migration import home_locks
from mig.migration.journal import (
    ACCEPTED,
    ARRIVED,
    BEGIN,
    CAPTURED,
    COMMIT,
    DAMAGED,
    FROZEN,
    NAMED,
    ROLLED_BACK,
    UNLOCKED,
    Journal,
    unfinished,
)
from mig.migration.peer import Destination
from mig.model import NodeInfo, ProcessId
from mig.network import sockets

log = logging.getLogger(__name__)


async def recover(mid: str) -> str:
    """Resolve the unfinished move ``mid``. Return what became of the process: ``thawed``, ``ended`` or ``gone``."""
    journal = Journal(mid, "source")
    records = {r.name: r.data for r in journal.read()}
    begin = records.get(BEGIN)
    if begin is None or "cgroup" not in begin or ARRIVED in records or ROLLED_BACK in records:
        return "gone"
    who = ProcessId(int(begin["pid"]), int(begin["start"]), pidfd.boot_id())
    group = Cgroup(begin["cgroup"])
    state, dest = "aborted", None
    if COMMIT in records or DAMAGED in records:  # the damaged record may be the commit
        dest = Destination(NodeInfo.from_map(begin["to"]))
        state = "running" if ACCEPTED in records else await _ask(dest, mid)
        while state not in ("running", "aborted") and pidfd.still(who):
            await asyncio.sleep(1)
            state = await _ask(dest, mid)
    outcome = "gone"
    if pidfd.still(who):
        if state == "running":
            log.warning("%d ran elsewhere and ended with its agent; the frozen original is ended", who.pid)
            os.kill(who.pid, signal.SIGKILL)
            outcome = "ended"
        else:
            log.info("%d was not committed: it continues at home", who.pid)
            outcome = "thawed"
    named = [str(n) for n in records.get(NAMED, {}).get("names", [])]
    if outcome == "thawed":
        socket_names.put_back(named)
    if group.exists() and state == "running":
        end_group(group)  # its children have run elsewhere too, and must not run twice
    elif group.exists():
        _undo(group, who.pid, records)
    socket_names.forget(named)
    if dest is not None:
        await dest.known(mid)
    journal.conclude(ROLLED_BACK)
    journal.forget()
    return outcome


def _undo(group: Cgroup, pid: int, records: dict[str, dict[str, Any]]) -> None:
    """Roll back as the agent would have: retake the locks, thaw and restart interrupted system calls, restore the cgroups."""
    home_locks.take_again(home_locks.found_again(records.get(UNLOCKED, {}).get("flocks", [])))
    with contextlib.suppress(OSError):  # it must be thawed all the same
        sockets.end_repairs(group.procs())
    calls = [restart_syscalls.Call(p, t, nr, tuple(args)) for p, t, nr, args in records.get(FROZEN, {}).get("calls", [])]
    restart_syscalls.restart_and_thaw(calls, group.thaw)
    leave(group, {int(p): Path(g) for p, g in records.get(CAPTURED, {}).get("groups", [])}, pid)


def unfinished_moves(pid: int) -> list[str]:
    """Return the ids of the unfinished first moves of process ``pid``. Their agents are dead, because a process has one agent at a time."""
    return [mid for mid in unfinished() if mid.split("-")[1:2] == [str(pid)]]


async def _ask(dest: Destination, mid: str) -> str:
    try:
        return await dest.ask(mid)
    except (OSError, EOFError, TimeoutError):
        return ""
