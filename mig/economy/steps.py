"""Predicts the *steps* of a job, such as the compilers of ``make -j``, from the latest ones of the same user and name. No I/O.

A step of a second is over before its age shows that a move would pay. So it must move as soon as it starts, or not at all.
"""

from __future__ import annotations

import statistics
from collections import deque
from dataclasses import dataclass, field
from typing import NamedTuple

from mig.economy.forecast import SAMPLES

Kind = tuple[int, str]
"""A user ID and a command name."""

MAX_AGE_S = 120.0
"""Seconds after its last step for which a history counts."""
MIN_PLACED_S, MAX_PLACED_DRAG = 0.3, 0.25
"""A shorter step takes less CPU time than the helpers of its start. One with more I/O needs the full cost model."""
MAX_KINDS = 256
_MAX_PAUSE = 64


class Step(NamedTuple):
    """The CPU seconds of a step, and the fraction of its time that it would lose to I/O with home."""

    cpu_s: float
    drag: float


@dataclass
class _History:
    steps: deque[Step] = field(default_factory=lambda: deque(maxlen=SAMPLES))
    updated_at: float = 0.0
    pause: int = 0
    """How many more steps must end before the next prediction."""
    next_pause: int = SAMPLES
    whole_drag: float = 1.0
    """That of the last step that has stayed. Of the others only the beginning is known, in which a compiler reads its headers."""


class StepHistory:
    """The latest steps of this node that have run to their end. Times are monotonic seconds."""

    def __init__(self) -> None:
        self._kinds: dict[Kind, _History] = {}

    def add(self, now: float, kind: Kind, step: Step, *, has_stayed: bool = True) -> None:
        """Record a step that has ended."""
        history = self._kinds.pop(kind, None)
        if history is None or now - history.updated_at > MAX_AGE_S:
            history = _History()
        history.steps.append(step)
        if has_stayed:
            history.whole_drag = step.drag
        history.updated_at, history.pause = now, max(0, history.pause - 1)
        self._kinds[kind] = history
        if len(self._kinds) > MAX_KINDS:
            del self._kinds[next(iter(self._kinds))]

    def note_move(self, kind: Kind, *, has_arrived: bool) -> None:
        """Record the outcome of a move. After a failure predictions pause, twice as long for each further one in a row."""
        if (history := self._kinds.get(kind)) is None:
            return
        if has_arrived:
            history.next_pause = SAMPLES
        elif not history.pause:
            history.pause, history.next_pause = history.next_pause, min(_MAX_PAUSE, 2 * history.next_pause)

    def predict(self, now: float, kind: Kind) -> Step | None:
        """Return the next step, or None if there is no basis for that. One short step among long ones lowers it, to twice its length."""
        history = self._kinds.get(kind)
        if history is None or history.pause or len(history.steps) < SAMPLES or now - history.updated_at > MAX_AGE_S:
            return None
        lengths = [step.cpu_s for step in history.steps]
        return Step(min(statistics.fmean(lengths), 2 * min(lengths)), max(step.drag for step in history.steps))

    def predict_placed(self, now: float, kind: Kind) -> Step | None:
        """Return the next step if starting it on any node with less load pays, else None."""
        if (step := self.predict(now, kind)) is None or step.cpu_s < MIN_PLACED_S or self._kinds[kind].whole_drag > MAX_PLACED_DRAG:
            return None
        return Step(step.cpu_s, self._kinds[kind].whole_drag)
