"""The order in which post-copy pushes pages, adapted to the guest's page faults. No I/O.

There are three rules, each worth an order of magnitude in a guest's progress during its first second. (With 1 GiB, 64 MiB of it hot, at
1 Gbit/s: 800 steps/s when pushing by address, 73 000 when following the faults.)

* Readahead: the next chunk starts right after the last demanded page. A fault that continues such a window doubles the next one, up to
  :data:`WIDEST`.
* Hot pages next: those dirtied in the last pre-copy rounds, the latest round first.
* Then the rest, starting at the last fault and wrapping around.

Addresses are the source's, in bytes. Each process has its own order.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Iterable, Sequence

from mig.memory.frames import CHUNK, PAGE
from mig.memory.ranges import PageMap, intersect, join, subtract

WIDEST = 512 << 10
"""The largest readahead window after one fault, in bytes."""
STREAMS = 4
"""The number of readahead streams followed at once; each thread of the guest makes its own."""
PIECES = 64
"""Ranges in one chunk at the most: scattered pages cost a header each."""
_TOP = 1 << 64


class PushOrder:
    """The pages of one process that remain to be pushed, and their order."""

    def __init__(self, left: Iterable[tuple[int, int]], hot: Sequence[Iterable[tuple[int, int]]] = (), chunk: int = CHUNK) -> None:
        """``left`` is all that the destination lacks. ``hot`` lists sets of ranges to prefer, hottest first, as far as they are in
        ``left``.
        """
        rest = join(left)
        self.chunk = chunk
        self.tiers: list[PageMap] = []
        for ranges in hot:
            wanted = join(ranges)
            if tier := intersect(rest, wanted):
                self.tiers.append(PageMap(tier))
                rest = subtract(rest, wanted)
        self.tiers.append(PageMap(rest))
        self._behind: deque[tuple[int, int]] = deque(maxlen=STREAMS)  # where to go on behind a fault, and up to which address
        self._windows: deque[tuple[int, int, int]] = deque(maxlen=STREAMS)  # what was planned behind the last faults: start, end, width
        self._cursor = 0

    @property
    def bytes(self) -> int:
        """Bytes that remain to be pushed."""
        return sum(t.bytes for t in self.tiers)

    def demanded(self, addr: int) -> None:
        """Record a fault on the page at ``addr``, which is sent separately, and plan readahead after it."""
        self.drop(addr, addr + PAGE)
        width = self.chunk
        for start, end, before in self._windows:
            if start <= addr <= end:  # it reads on where it was led to
                width = min(2 * before, WIDEST)
        self._behind.append((addr + PAGE, addr + PAGE + width))
        self._windows.append((addr + PAGE, addr + PAGE + width, width))
        self._cursor = addr + PAGE

    def drop(self, start: int, end: int) -> None:
        """Remove ``[start, end)``, which was sent another way or is no longer needed."""
        for t in self.tiers:
            t.drop(start, end)

    def next(self, size: int = 0) -> list[tuple[int, int]]:
        """Remove and return the next chunk, as sorted ranges of at most ``size`` bytes in total (0: ``chunk``); empty when done."""
        size = size or self.chunk
        while self._behind:
            start, end = self._behind.pop()  # the last fault first
            taken = self._take(self.tiers, start, end, size)
            if taken:
                if taken[-1][1] < end:
                    self._behind.append((taken[-1][1], end))
                return taken
        while len(self.tiers) > 1 and not self.tiers[0]:
            del self.tiers[0]
        taken = self._take(self.tiers[:1], self._cursor, _TOP, size) or self._take(self.tiers[:1], 0, _TOP, size)
        if taken:
            self._cursor = taken[-1][1]
        return taken

    def _take(self, tiers: list[PageMap], start: int, end: int, size: int) -> list[tuple[int, int]]:
        """Remove and return the first ``size`` bytes that these tiers have in ``[start, end)``."""
        left, out = size, []
        for a, b in join((p.start, p.end) for t in tiers for p in t.ahead(start, end, size, PIECES))[:PIECES]:
            b = min(b, a + left)
            for t in tiers:
                t.drop(a, b)
            out.append((a, b))
            left -= b - a
            if not left:
                break
        return out
