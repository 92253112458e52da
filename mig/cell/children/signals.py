"""Recognizes a signal that was sent to a whole process group at home, so that members without a deputy get it too. No I/O.

The kernel does not tell a deputy whether a signal was for it or for its group. But if one sender has signalled every deputy of a group,
and there are at least two, it has meant all of the group.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import NamedTuple

WINDOW_S = 1.0
"""The longest time between the first and the last deputy's report of one signal."""


class _Broadcast(NamedTuple):
    since: float
    members: set[int]
    """The group when the first report came. What the signal's handlers start afterwards must not get it."""
    reached: set[int]


class GroupSignals:
    """The signals that may turn out to be for a whole group."""

    def __init__(self) -> None:
        self._open: dict[tuple[int, int, int], _Broadcast] = {}
        self._inferred: dict[tuple[int, tuple[int, int, int]], float] = {}
        """When each process was given a signal that its deputy had not reported."""

    def note(self, pid: int, key: tuple[int, int, int], now: float, members: Callable[[], set[int]], covered: set[int]) -> set[int]:
        """Note a signal for ``pid`` before it is delivered; return the processes that must get it now.

        ``key``: process group, signal and sender. ``members`` returns the group's processes. ``covered``: the processes with a deputy.
        """
        self._inferred = {k: when for k, when in self._inferred.items() if now - when < WINDOW_S}
        if self._inferred.pop((pid, key), None) is not None:  # its deputy was newer than ``covered``
            return set()
        self._open = {k: b for k, b in self._open.items() if now - b.since < WINDOW_S}
        if key not in self._open or pid in self._open[key].reached:
            self._open[key] = _Broadcast(now, members(), set())
        broadcast = self._open[key]
        broadcast.reached.add(pid)
        if len(broadcast.reached) < 2 or broadcast.members & covered - broadcast.reached:
            return {pid}
        del self._open[key]
        others = broadcast.members - broadcast.reached
        self._inferred |= {(other, key): now for other in others}
        return {pid, *others}
