"""Predicts the *steps* of a job, such as the compilers of ``make -j``, from the latest ones of the same user and name. No I/O.

A step of a second is over before its age shows that a move would pay. So it must move as soon as it starts, or not at all.
"""

from __future__ import annotations

import statistics
from collections.abc import Sequence
from dataclasses import dataclass, replace
from typing import NamedTuple

from mig.economy.forecast import SAMPLES

Kind = tuple[int, str]
"""A user ID and a command name."""

MAX_AGE_S = 120.0
"""Seconds after its last step for which a history counts."""
MIN_PLACED_S, MAX_PLACED_DRAG = 0.2, 0.25
"""A shorter step takes less CPU time than home's helpers for its start. One with more I/O needs the full cost model."""
MAX_KINDS = 256
_MAX_PAUSE = 64


class Step(NamedTuple):
    """The CPU seconds of a step, and the fraction of its time that it would lose to I/O with home."""

    cpu_s: float
    drag: float


@dataclass
class _History:
    steps: tuple[Step, ...] = ()
    updated_at: float = 0.0
    pause: int = 0
    """How many more steps must end before the next prediction."""
    next_pause: int = SAMPLES
    whole_drag: float | None = None
    """That of the last step that has stayed. Of the others only the beginning is known, in which a compiler reads its headers."""
    estimate: Step | None = None
    """A prediction from unfinished steps, until enough have ended."""

    def predict(self) -> Step | None:
        return _combine(self.steps) if len(self.steps) == SAMPLES and not self.pause else None

    def predict_placed(self) -> Step | None:
        step, drag = self.predict(), self.whole_drag
        if self.estimate is not None and not self.pause:
            step, drag = step or _combine((*self.steps, self.estimate)), self.estimate.drag if drag is None else drag
        if step is None or drag is None or step.cpu_s < MIN_PLACED_S or drag > MAX_PLACED_DRAG:
            return None
        return Step(step.cpu_s, drag)


def _combine(steps: Sequence[Step]) -> Step:
    """One short step among long ones lowers the prediction, to twice its length."""
    lengths = [step.cpu_s for step in steps]
    return Step(min(statistics.fmean(lengths), 2 * min(lengths)), max(step.drag for step in steps))


class StepHistory:
    """The latest steps of this node that have run to their end. Times are monotonic seconds.

    A ``command`` identifies a job's command line and directory. The histories of its long steps are kept for its next run.
    """

    def __init__(self) -> None:
        self._kinds: dict[Kind, _History] = {}
        self._by_command: dict[tuple[str, Kind], _History] = {}

    def add(self, now: float, kind: Kind, step: Step, *, has_stayed: bool = True, command: str = "") -> None:
        """Record a step that has ended."""
        history = self._touch(now, kind)
        history.steps, history.pause = (*history.steps, step)[-SAMPLES:], max(0, history.pause - 1)
        if has_stayed:
            history.whole_drag = step.drag
        self._by_command.pop((command, kind), None)
        if command and history.predict_placed() is not None:
            _insert(self._by_command, (command, kind), replace(history))

    def add_unfinished(self, now: float, kind: Kind, steps: Sequence[Step]) -> None:
        """Record what the running steps have used so far. Each is expected to need as much again."""
        if len(longest := sorted(steps)[-SAMPLES:]) == SAMPLES:
            self._touch(now, kind).estimate = Step(2 * longest[0].cpu_s, longest[-1].drag)

    def resume(self, now: float, command: str) -> list[Kind]:
        """Restore the expired histories of a ``command`` that runs again, and return the kinds of its long steps."""
        kinds = [kind for known, kind in self._by_command if known == command]
        for kind in kinds:
            if self._recent(now, kind) is None:
                _insert(self._kinds, kind, replace(self._by_command[command, kind], updated_at=now))
        return kinds

    def note_move(self, kind: Kind, *, has_arrived: bool) -> None:
        """Record the outcome of a move. After a failure predictions pause, twice as long for each further one in a row."""
        if (history := self._kinds.get(kind)) is None:
            return
        if has_arrived:
            history.next_pause = SAMPLES
        elif not history.pause:
            history.pause, history.next_pause = history.next_pause, min(_MAX_PAUSE, 2 * history.next_pause)

    def predict(self, now: float, kind: Kind) -> Step | None:
        """Return the next step, or None if too few have ended recently."""
        return history.predict() if (history := self._recent(now, kind)) else None

    def predict_placed(self, now: float, kind: Kind) -> Step | None:
        """Return the next step if starting it on any node with less load pays, else None."""
        return history.predict_placed() if (history := self._recent(now, kind)) else None

    def _recent(self, now: float, kind: Kind) -> _History | None:
        history = self._kinds.get(kind)
        return history if history is not None and now - history.updated_at <= MAX_AGE_S else None

    def _touch(self, now: float, kind: Kind) -> _History:
        history = self._recent(now, kind) or _History()
        history.updated_at = now
        _insert(self._kinds, kind, history)
        return history


def _insert[Key](table: dict[Key, _History], key: Key, history: _History) -> None:
    """Add the newest entry, and evict the oldest one from a full table."""
    table.pop(key, None)
    table[key] = history
    if len(table) > MAX_KINDS:
        del table[next(iter(table))]
