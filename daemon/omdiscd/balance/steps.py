"""Watches the descendants of this node's jobs more closely than the process table does, to find steps (:mod:`mig.economy.steps`)."""

from __future__ import annotations

import asyncio
import contextlib
import time
from collections import Counter
from collections.abc import Callable, Iterator

from mig.economy import forecast
from mig.economy.steps import Kind, Step, StepHistory
from mig.kernel import procfs
from mig.model import GuestState
from mig.records import record
from omdiscd.balance.exec_watch import Program
from omdiscd.balance.forecasts import usage_of
from omdiscd.load.procscan import PAGE, TICK
from omdiscd.moves.job_table import Job
from omdiscd.moves.jobs import Jobs

_IO_EVERY_S = 0.1
"""CPU seconds of a process between two readings of its I/O counters."""
_MAX_MOVABLE = 8


@record()
class Descendant:
    """A process of a job, as of the last scan. ``has_left``: its move has begun, so only its agent can tell its length."""

    pid: int
    start: int
    job: Job
    comm: str = ""
    cpu_s: float = 0.0
    rss: int = 0
    is_runnable: bool = False
    has_children: bool = False
    drag: float = 0.0
    drag_at_s: float = 0.0
    has_left: bool = False
    is_placed: bool = False
    """Whether its node was chosen at its exec."""
    program: Program | None = None
    """What it ran when its move began."""

    @property
    def kind(self) -> Kind:
        return self.job.uid, self.comm


class Steps:
    """The descendants of the jobs that run here, and the history of those that have ended. ``is_guest`` tests for a deputy or a move."""

    def __init__(self, jobs: Jobs, is_guest: Callable[[int], bool]) -> None:
        self._jobs, self._is_guest = jobs, is_guest
        self.history = StepHistory()
        self.running: dict[int, Descendant] = {}
        self._away: dict[int, Descendant] = {}
        self.movable: dict[Kind, Program] = {}
        """The latest kinds whose last move has succeeded, each with the program of that step."""
        self.changed = asyncio.Event()
        """Set when a step has ended or moved."""

    def scan(self) -> None:
        """Update :attr:`running`, and record the processes that have ended."""
        before, self.running, now = self.running, {}, time.monotonic()
        for job in list(self._jobs.table.values()):
            if not (job.home or job.locked or job.save_s or self._is_guest(job.pid)):
                self.running |= {d.pid: d for d in self._descendants(job, before)}
        for d in before.values():
            if self.running.get(d.pid) is not d and not (d.has_left or self._is_guest(d.pid) or _exists(d)):
                self.history.add(now, d.kind, Step(d.cpu_s, d.drag), command=d.job.command)
                self.changed.set()

    def add(self, d: Descendant) -> None:
        """Record a step that was caught at its exec."""
        self.running[d.pid] = d

    def begin_start(self, d: Descendant) -> None:
        """Record that such a step is being started on another node. A short one may end before that is known to have succeeded."""
        d.has_left, self._away[d.pid] = True, d

    def begin_move(self, pid: int) -> None:
        """Record that a move of process ``pid`` begins, if it is a job's descendant."""
        if (d := self.running.get(pid)) is not None:
            d.has_left = True
            with contextlib.suppress(OSError):  # it has exited
                d.program = Program.of(pid)

    def note_move(self, d: Descendant, *, has_arrived: bool) -> None:
        """Record the outcome of a step's move."""
        self.history.note_move(d.kind, has_arrived=has_arrived)
        self.movable.pop(d.kind, None)
        self._away.pop(d.pid, None)
        self.changed.set()
        if has_arrived and not d.has_children:
            if self._is_guest(d.pid):
                self._away[d.pid] = d
            if d.program is not None:
                self.movable = dict([*self.movable.items(), (d.kind, d.program)][-_MAX_MOVABLE:])
                alike = [other for other in (self.running | self._away).values() if other.kind == d.kind and not other.has_children]
                self.history.add_unfinished(time.monotonic(), d.kind, [Step(other.cpu_s, other.drag) for other in alike])

    def on_agent_gone(self, pid: int, state: GuestState | None) -> None:
        """Record a step that has ended as a guest. The first steps of a job often all do."""
        if (d := self._away.pop(pid, None)) is not None and state is not None and state.start == d.start:
            step = Step(max(d.cpu_s, state.cpu_s), d.drag)
            self.history.add(time.monotonic(), d.kind, step, has_stayed=False, command=d.job.command)
            self.changed.set()

    def clear(self) -> None:
        """Forget the running processes, because no scans follow for a while."""
        self.running = {}

    def predict(self, pid: int) -> Step | None:
        """Return the whole length of process ``pid`` if it is a step that has not outlived its prediction by far."""
        if (d := self.running.get(pid)) is None or d.has_children or (step := self.history.predict(time.monotonic(), d.kind)) is None:
            return None
        return step if d.cpu_s < 2 * step.cpu_s else None

    def is_known_movable(self, pid: int) -> bool:
        """Return whether process ``pid`` is a step, and the last move of one of its kind has succeeded."""
        return self.predict(pid) is not None and self.running[pid].kind in self.movable

    def are_placed(self) -> bool:
        """Return whether there are busy steps, and all of them were placed."""
        return 0 < len(self.placed()) == sum(d.is_runnable for d in self.running.values())

    def placed(self) -> set[int]:
        """Return the busy steps whose node was chosen at their exec, or by ``mosrun`` for a job that has no other."""
        busy = [d for d in self.running.values() if d.is_runnable]
        counts = Counter(d.job.pid for d in busy)
        return {d.pid for d in busy if d.is_placed or (d.job.placed and counts[d.job.pid] == 1)}

    def _descendants(self, job: Job, before: dict[int, Descendant]) -> Iterator[Descendant]:
        todo = _children(job.pid)
        while todo:
            if (pid := todo.pop()) in self._jobs.table or self._is_guest(pid):
                continue
            with contextlib.suppress(ProcessLookupError):
                st = procfs.stat(pid)
                children = procfs.children(pid, has_threads=st.num_threads > 1)
                d = known if (known := before.get(pid)) is not None and known.start == st.start else Descendant(pid, st.start, job)
                d.comm, d.cpu_s, d.rss = st.comm, (st.utime + st.stime) * TICK, st.rss * PAGE
                d.is_runnable, d.has_children = st.state == "R", bool(children)
                if d.cpu_s - d.drag_at_s >= _IO_EVERY_S:
                    d.drag, d.drag_at_s = forecast.drag(usage_of([pid])), d.cpu_s
                todo += children
                yield d


def _children(pid: int) -> list[int]:
    with contextlib.suppress(ProcessLookupError):
        return procfs.children(pid)
    return []


def _exists(d: Descendant) -> bool:
    with contextlib.suppress(ProcessLookupError):
        return procfs.stat(d.pid).start == d.start
    return False
