"""Tracks how long each other node has been cheaper than this one. A move gains only for as long as that load gap lasts.

A process with an hour to run does not gain for an hour on a node that is idle for an instant. As with process lifetimes, a gap that has
lasted T seconds is expected to last T more, but at least :data:`HORIZON_S`.
"""

from __future__ import annotations

from collections.abc import Iterable

from mig.economy.price import NodeView, added, saved

HORIZON_S = 8.0
"""Minimum expected duration of a load gap in seconds. It matches the smoothing of the advertised load, ``(7 old + new) / 8`` each second
(:mod:`mig.economy.load`), which hides shorter gaps.
"""


def lasts(lasted_s: float) -> float:
    """Return the expected remaining duration of a load gap that has lasted ``lasted_s`` seconds."""
    return max(HORIZON_S, lasted_s)


class Gaps:
    """A record of the time since which each other node has been cheaper than this one for one more thread."""

    def __init__(self) -> None:
        self._since: dict[int, float] = {}

    def look(self, now: float, me: NodeView, others: Iterable[NodeView]) -> dict[int, float]:
        """Update the record from the current loads before a decision, and return :meth:`lasted`. ``now`` is any monotonic time in
        seconds.
        """
        views = list(others)
        here = saved(me, 1.0, 0, len(views) + 1) if me.k > 0 else 0.0
        better = {v.id for v in views if added(v, 1.0, 0, len(views) + 1) < here}
        self._since = {i: self._since.get(i, now) for i in better}
        return self.lasted(now, (v.id for v in views))

    def forget(self) -> None:
        """Discard all recorded gaps, because they are stale after a period without updates."""
        self._since.clear()

    def lasted(self, now: float, others: Iterable[int]) -> dict[int, float]:
        """Return for how many seconds each of the node ids ``others`` has been cheaper, or 0 if it was not at the last update."""
        return {i: now - self._since.get(i, now) for i in others}
