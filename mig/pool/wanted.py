"""The queue of nodes whose record is missing or outdated, in the order in which they are requested.

Under heavy packet loss hundreds are queued, and each datagram is a chance to ask. So no operation examines more entries than it returns.
"""

from __future__ import annotations

_MOST = 4096
"""The maximum number of queued node IDs."""
_AGAIN = 1.0
"""Seconds before a record is requested again, from whichever node sends the next datagram."""


class Wanted:
    """The IDs of the nodes whose records are wanted. ``add`` and ``got`` may be called with any ID at any time."""

    def __init__(self) -> None:
        self._new: dict[int, None] = {}
        self._asked: dict[int, float] = {}
        """The time before which each requested record is not requested again, in ascending order."""

    def __len__(self) -> int:
        return len(self._new) + len(self._asked)

    def add(self, node: int) -> None:
        """Queue a request for the record of ``node``."""
        if node not in self._asked and len(self) < _MOST:
            self._new[node] = None

    def got(self, node: int) -> None:
        """Remove ``node`` from the queue, because its record has arrived or is no longer needed."""
        self._new.pop(node, None)
        self._asked.pop(node, None)

    def ask(self, now: float, most: int) -> list[int]:
        """Return at most ``most`` IDs to request now: first those never requested, then those requested longest ago."""
        out: list[int] = []
        for waiting in (self._new, self._asked):
            for i in waiting:
                if len(out) == most or (waiting is self._asked and self._asked[i] > now):
                    break
                out.append(i)
        for i in out:
            self.got(i)
            self._asked[i] = now + _AGAIN
        return out
