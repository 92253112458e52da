"""The queue of pages that the page source has yet to send, for several processes (ordered by :mod:`mig.memory.source.push_order`)."""

from __future__ import annotations

from collections.abc import Iterable

from mig.memory.frames import Range
from mig.memory.ranges import intersect, join, subtract
from mig.memory.source.push_order import PushOrder


def hot_last(ranges: Iterable[Range], hot: Iterable[Range]) -> list[Range]:
    """Reorder ``ranges`` so that the parts that are also in ``hot`` come last."""
    known, warm = _by_process(ranges), _by_process(hot)
    first, last = [], []
    for process, all_of_it in known.items():
        wanted = join(warm.get(process, ()))
        first += [Range(process, a, b) for a, b in subtract(all_of_it, wanted)]
        last += [Range(process, a, b) for a, b in intersect(join(all_of_it), wanted)]
    return first + last


def _by_process(ranges: Iterable[Range]) -> dict[int, list[tuple[int, int]]]:
    found: dict[int, list[tuple[int, int]]] = {}
    for r in ranges:
        found.setdefault(r.process, []).append((r.start, r.end))
    return found


class SendQueue:
    """The unsent memory ranges of several processes. Not thread-safe."""

    def __init__(self, ranges: Iterable[Range], hot: Iterable[Range] = ()) -> None:
        """Queue ``ranges``. The recently dirtied ranges ``hot`` are sent first."""
        left, warm = _by_process(ranges), _by_process(hot)
        self._orders = {process: PushOrder(known, [warm.get(process, ())]) for process, known in left.items()}
        self._last = next(iter(self._orders), -1)
        self.faults = 0
        """The number of calls of :meth:`fault`."""

    @property
    def bytes(self) -> int:
        """Bytes that remain to be sent."""
        return sum(o.bytes for o in self._orders.values())

    def fault(self, process: int, addr: int) -> None:
        """Record that a page was sent on demand, so that the pages after it come next."""
        self.faults += 1
        if process in self._orders:
            self._orders[process].demanded(addr)
            self._last = process

    def take(self, size: int = 0) -> list[Range]:
        """Remove and return the next sorted ranges of one process, at most ``size`` bytes (0: one chunk). Empty when nothing is left."""
        for process in (self._last, *self._orders):
            if process in self._orders and (chunk := self._orders[process].next(size)):
                return [Range(process, a, b) for a, b in chunk]
        return []
