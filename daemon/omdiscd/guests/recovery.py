"""What dead agents leave at home: processes that stand frozen until the journal of their first move has been read, or for ever."""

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
    """Starts one recovering helper a move, and never a second one: it would thaw the process in the middle of its next move."""

    def __init__(self, node: int, guests: Guests, spawner: Spawner) -> None:
        self.node, self.guests, self.spawner = node, guests, spawner
        self.on_lost: Callable[[ProcessId, str, str], None] = lambda who, comm, where: None
        """Told of each process that had to be ended, as its copy had run elsewhere."""
        self._tasks = Tasks()

    def look(self) -> None:
        """Start what is missing, and forget moves that had ended.  One whose agent lives, or may be about to listen, is left alone."""
        moves = [f.stem for f in paths.JOURNAL.glob("*.source")]  # before the next line: what begins in between has not ended
        unfinished = journal.unfinished()
        for mid in moves:
            home, pid, *_ = *mid.split("-"), ""
            if home != str(self.node) or not pid.isdigit():
                continue  # a hop from here to elsewhere: its home decides
            if self.guests.agent(int(pid)) or (paths.AGENTS / f"{pid}.sock").exists() or self.spawner.starting(int(pid)):
                continue
            if journal.Journal(mid, "source").names()[:1] == [journal.DAMAGED]:  # nobody knows whom to ask: it stays as it is
                if procfs.state(int(pid)) in (None, "Z"):
                    self._tasks.spawn(asyncio.to_thread(_end_captured, int(pid)))
                    journal.Journal(mid, "source").forget()
            elif mid in unfinished:
                self._resolve(mid, pid)
            else:
                journal.Journal(mid, "source").forget()  # its agent died right after it had noted the outcome

    def _resolve(self, mid: str, pid: str) -> None:
        if (lock := _take(journal.Journal(mid, "source").path)) is None:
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
        """End the process of a guest that has left, where no deputy could be made of it; False where there is no such process.

        It stands frozen, and only its agent knew.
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
    """End what is left of the tree of a process that is gone, in whichever unit that was."""
    for where, _, _ in os.walk(cgroup.root()):
        if os.path.basename(where) == f"{paths.CAPTURED_GROUP}{pid}":
            held_memory.end_group(Cgroup(where))


def _comm(pid: int) -> str | None:
    """None of a process that somebody has ended already, and so has told of it."""
    try:
        stat = procfs.stat(pid)
    except ProcessLookupError:
        return None
    return None if stat.is_exiting else stat.comm


def _take(file: Path) -> int | None:
    """A descriptor of the journal with its lock; None while a helper has that, who may have been started by an omdiscd before us."""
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
