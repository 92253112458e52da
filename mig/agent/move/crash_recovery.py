"""What becomes of a process whose agent died in the middle of its first move.

The journal decides.  No COMMIT: nobody else can ever run it, so it is thawed and goes on at home.  COMMIT: the destination is asked until
it knows; only its word ``aborted`` allows a thaw.  ``running`` means that the guest ran there and was ended with its agent (a guest
without a home agent has no terminal, files or exit status), so the frozen original is ended too, with all of its processes.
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
    """Resolve the unfinished move ``mid``; returns ``thawed``, ``ended`` or ``gone``."""
    journal = Journal(mid, "source")
    records = {r.name: r.data for r in journal.read()}
    begin = records.get(BEGIN)
    if begin is None or "cgroup" not in begin or ARRIVED in records or ROLLED_BACK in records:
        return "gone"
    who = ProcessId(int(begin["pid"]), int(begin["start"]), pidfd.boot_id())
    group = Cgroup(begin["cgroup"])
    state, dest = "aborted", None
    if COMMIT in records or DAMAGED in records:  # which may be the commit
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
            log.info("%d was not committed: it goes on at home", who.pid)
            outcome = "thawed"
    named = [str(n) for n in records.get(NAMED, {}).get("names", [])]
    if outcome == "thawed":
        socket_names.put_back(named)
    if group.exists() and state == "running":
        end_group(group)  # its children, too, have run elsewhere, and would do that once more
    elif group.exists():
        _undo(group, who.pid, records)
    socket_names.forget(named)
    if dest is not None:
        await dest.known(mid)
    journal.conclude(ROLLED_BACK)
    journal.forget()
    return outcome


def _undo(group: Cgroup, pid: int, records: dict[str, dict[str, Any]]) -> None:
    """As the agent would have rolled back: locks, then the thaw with interrupted calls mended, then the old cgroups."""
    home_locks.take_again(home_locks.found_again(records.get(UNLOCKED, {}).get("flocks", [])))
    with contextlib.suppress(OSError):  # it must be thawed all the same
        sockets.end_repairs(group.procs())
    calls = [restart_syscalls.Call(p, t, nr, tuple(args)) for p, t, nr, args in records.get(FROZEN, {}).get("calls", [])]
    restart_syscalls.mend_running(calls, group.thaw)
    leave(group, {int(p): Path(g) for p, g in records.get(CAPTURED, {}).get("groups", [])}, pid)


def unfinished_moves(pid: int) -> list[str]:
    """Unfinished first moves of process ``pid``: their agents are dead, as there is one agent for a process at a time."""
    return [mid for mid in unfinished() if mid.split("-")[1:2] == [str(pid)]]


async def _ask(dest: Destination, mid: str) -> str:
    try:
        return await dest.ask(mid)
    except (OSError, EOFError, TimeoutError):
        return ""
