"""Cleans up after agents that died at home. Their processes stay frozen until the journal of their first move is resolved."""

from __future__ import annotations

import asyncio
import fcntl
import logging
import os
from collections.abc import Callable
from functools import partial
from pathlib import Path
from typing import Any

from mig import paths
from mig.agent import cleanup
from mig.agent.move import held_memory
from mig.kernel import cgroup, pidfd, procfs
from mig.kernel.cgroup import Cgroup
from mig.migration import journal
from mig.model import ProcessId
from mig.tasks import Tasks
from omdiscd.guests.registry import Guests
from omdiscd.guests.spawn import Spawner

log = logging.getLogger(__name__)


class Recovery:
    """The starter of recovery helpers. It runs at most one per move, because a second could thaw the process during its next move."""

    def __init__(self, node: int, guests: Guests, spawner: Spawner) -> None:
        self.node, self.guests, self.spawner = node, guests, spawner
        self.on_lost: Callable[[ProcessId, str, str], None] = lambda who, comm, where: None
        """Callback for each process that had to be killed because its copy had already run on another node."""
        self._tasks = Tasks()

    def look(self) -> None:
        """Start a recovery helper for each unfinished move, and delete the journals of finished ones. Skip moves whose agent may be
        alive.
        """
        # list first: a move that begins between these two lines must not look finished
        moves = [name.removesuffix(".source") for name in cleanup.names_in(paths.JOURNAL) if name.endswith(".source")]
        unfinished = journal.unfinished() if moves else []
        for mid in moves:
            home, pid, *_ = *mid.split("-"), ""
            if home != str(self.node) or not pid.isdigit():
                continue  # a hop from here to elsewhere: its home decides
            if self.guests.agent(int(pid)) or (paths.AGENTS / f"{pid}.sock").exists() or self.spawner.starting(int(pid)):
                continue
            if journal.Journal(mid, "source").names()[:1] == [journal.DAMAGED]:  # the destination is unknown, so the process stays frozen
                if procfs.state(int(pid)) in (None, "Z"):
                    self._tasks.spawn(asyncio.to_thread(_end_captured, int(pid)))
                    journal.Journal(mid, "source").forget()
            elif mid in unfinished:
                self._resolve(mid, pid)
            else:
                journal.Journal(mid, "source").forget()  # its agent died right after it had noted the outcome

    def _resolve(self, mid: str, pid: str) -> None:
        if (lock := _lock_journal(journal.Journal(mid, "source").path)) is None:
            return
        log.warning("move %s was left unfinished by its agent: it is resolved now", mid)
        try:
            begin = next((r.data for r in journal.Journal(mid, "source").read() if r.name == journal.BEGIN), {})
            ended = partial(self._resolved, begin, _comm(int(pid)))
            helper = self.spawner.start("mig.agent.main", ["--recover", mid], paths.LOGS / f"agent-{pid}.log", (lock,))
            self.spawner.awaited[helper] = ended
        finally:
            os.close(lock)  # the helper's copy holds the lock for as long as it lives, whatever becomes of us

    def _resolved(self, begin: dict[str, Any], comm: str | None, status: int) -> None:
        if status == journal.LOST_STATUS and comm is not None:
            self.on_lost(ProcessId(int(begin["pid"]), int(begin["start"]), pidfd.boot_id()), comm, str(begin["to"]["name"]))

    def end_original(self, pid: int, start: int) -> bool:
        """Kill the frozen original of a guest that has left, which could not be turned into a deputy. Return False if there is none.

        Only the dead agent knew about this process.
        """
        try:
            group = Cgroup(cgroup.of(pid))
            if not pidfd.still(ProcessId(pid, start, pidfd.boot_id())) or group.path.name != f"{paths.CAPTURED_GROUP}{pid}":
                return False
        except OSError:  # it ends just now, or is in a cgroup that we do not see
            return False
        self._tasks.spawn(asyncio.to_thread(held_memory.end_group, group))
        return True


def _end_captured(pid: int) -> None:
    """Kill what remains of the captured tree of the exited process ``pid``, wherever its cgroup is."""
    for where, _, _ in os.walk(cgroup.root()):
        if os.path.basename(where) == f"{paths.CAPTURED_GROUP}{pid}":
            held_memory.end_group(Cgroup(where))


def _comm(pid: int) -> str | None:
    """Return the command name of ``pid``, or None if it has been killed already and its loss therefore reported."""
    try:
        stat = procfs.stat(pid)
    except ProcessLookupError:
        return None
    return None if stat.is_exiting else stat.comm


def _lock_journal(file: Path) -> int | None:
    """Open and lock a journal. Return None if it is gone or locked by a helper, which an earlier omdiscd may have started."""
    try:
        fd = os.open(file, os.O_RDONLY | os.O_CLOEXEC)
    except FileNotFoundError:
        return None  # resolved this moment
    try:
        fcntl.flock(fd, fcntl.LOCK_EX | fcntl.LOCK_NB)
    except BlockingIOError:
        os.close(fd)
        return None
    return fd
