"""Recognizes a signal that reaches one process of a guest by two routes: its own deputy, and a deputy that stands for several. No I/O."""

from __future__ import annotations

from collections.abc import Hashable

WINDOW_S = 1.0
"""The longest time between the two reports of one signal, by :mod:`mig.agent.children.signal_clock`."""


class DuplicateFilter:
    """Pairs each report with a recent one from the other route."""

    def __init__(self) -> None:
        self._unpaired: dict[tuple[Hashable, bool], list[float]] = {}

    def is_new(self, key: Hashable, now: float, *, is_direct: bool) -> bool:
        """Return whether the signal ``key`` must be delivered. ``is_direct``: whether the process's own deputy reports it."""
        recent = {k: [at for at in times if now - at < WINDOW_S] for k, times in self._unpaired.items()}
        self._unpaired = {k: times for k, times in recent.items() if times}
        if earlier := self._unpaired.get((key, not is_direct)):
            del earlier[0]
            return False
        self._unpaired.setdefault((key, is_direct), []).append(now)
        return True
