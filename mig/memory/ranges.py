"""Track which pages of a guest have not arrived yet, and where each lies in the source's address space. No I/O.

The guest already runs during post-copy, and may unmap, discard or move memory and fork; userfaultfd reports each of these. Addresses and
lengths are in bytes and must be page-aligned. Ranges are half-open.

A caller must follow these rules of the kernel (``fs/userfaultfd.c``), or it may install a page where it no longer belongs:

* A read returns page faults *before* events that happened earlier. While an event is unread, ``UFFDIO_COPY`` and ``UFFDIO_ZEROPAGE``
  fail with ``EAGAIN``. On ``EAGAIN``, record what was installed so far, read and apply the events, and **look the address up again**. A
  fault at an address that is not missing is a zero page only if ``UFFDIO_ZEROPAGE`` then succeeds.
* One thread, or one lock, must cover both reading events and installing pages: nothing may be installed between reading a ``REMOVE`` and
  applying it here.
* ``UFFDIO_COPY`` never overwrites (``EEXIST``); such a page counts as arrived. ``ENOENT`` can be premature, because the kernel looks up
  the mapping before it checks for calls in progress, and handles one mapping at a time. Only for a single page, with no call in progress
  and no unread event, does it mean that the page was unmapped or remapped; wake the waiting thread, which then gets its signal.
  ``ESRCH`` means that the address space has ended, by exit or ``execve``.
* At ``FORK``, the child is a copy of its parent as of the read, because the kernel installs no page between the fork and that read.
* Concurrent calls by two threads may have their events queued in reverse order: see :mod:`mig.memory.pager.event_order`.
"""

from __future__ import annotations

from bisect import bisect_left, bisect_right, insort
from collections.abc import Iterable, Iterator, Sequence
from typing import NamedTuple


class Piece(NamedTuple):
    """A missing range ``[start, end)`` of the guest, whose contents begin at address ``source`` in the source process."""

    start: int
    end: int
    source: int


class PageMap:
    """The missing pages of one address space. Each source page is missing at no more than one address."""

    def __init__(self, ranges: Iterable[tuple[int, int]] = ()) -> None:
        """Start with ``ranges`` missing, at the same addresses as in the source."""
        joined = join(ranges)
        self._starts = [start for start, _ in joined]
        self._ends = [end for _, end in joined]
        self._shifts = [0] * len(joined)  # source address minus guest address
        self._moved: list[tuple[int, int, int]] = []  # (source, source end, shift) of the pieces with a shift, in order of source
        self.bytes = sum(self._ends) - sum(self._starts)

    def __iter__(self) -> Iterator[Piece]:
        for start, end, shift in zip(self._starts, self._ends, self._shifts, strict=True):
            yield Piece(start, end, start + shift)

    def __bool__(self) -> bool:
        return bool(self._starts)

    def copy(self) -> PageMap:
        """Return an independent copy, as a forked child needs."""
        m = PageMap()
        m._starts, m._ends, m._shifts, m._moved = self._starts[:], self._ends[:], self._shifts[:], self._moved[:]
        m.bytes = self.bytes
        return m

    def add(self, start: int, end: int, source: int | None = None) -> None:
        """Mark ``[start, end)`` as missing, replacing any earlier entry. ``source`` is its source address, if that is not ``start``."""
        if start < end:
            self.drop(start, end)
            self._put(Piece(start, end, start if source is None else source))

    def find(self, addr: int, limit: int = 0) -> Piece | None:
        """Return the missing piece that begins at ``addr``, or None if that address is not missing and so reads as zero.

        The piece ends where its source addresses stop being contiguous, or after ``limit`` bytes (0: no limit).
        """
        i = bisect_right(self._starts, addr) - 1
        if i < 0 or self._ends[i] <= addr:
            return None
        end = self._ends[i] if not limit else min(self._ends[i], addr + limit)
        return Piece(addr, end, addr + self._shifts[i])

    def after(self, addr: int) -> int | None:
        """Return the start of the first missing piece at or after ``addr``, or None."""
        i = bisect_left(self._starts, addr)
        return self._starts[i] if i < len(self._starts) else None

    def within(self, start: int, end: int) -> list[Piece]:
        """The missing parts of ``[start, end)``."""
        out = []
        for i in range(*self._span(start, end)):
            a, b = max(start, self._starts[i]), min(end, self._ends[i])
            out.append(Piece(a, b, a + self._shifts[i]))
        return out

    def ahead(self, start: int, end: int, size: int, pieces: int) -> list[Piece]:
        """Return the first missing pieces in ``[start, end)``, limited to ``size`` bytes and ``pieces`` pieces."""
        out: list[Piece] = []
        i, j = self._span(start, end)
        for k in range(i, min(j, i + pieces)):
            a = max(start, self._starts[k])
            b = min(end, self._ends[k], a + size)
            out.append(Piece(a, b, a + self._shifts[k]))
            size -= b - a
            if not size:
                break
        return out

    def places(self, source: int, source_end: int) -> list[Piece]:
        """Return the missing pieces whose contents lie in the source range ``[source, source_end)``."""
        out = [p for p in self.within(source, source_end) if p.source == p.start] if self._starts else []
        if self._moved:
            i = bisect_right(self._moved, (source, 0, 0)) - 1
            for a, b, shift in self._moved[max(i, 0) :]:
                if a >= source_end:
                    break
                a, b = max(a, source), min(b, source_end)
                if a < b:
                    out.append(Piece(a - shift, b - shift, a))
        return out

    def drop(self, start: int, end: int) -> list[Piece]:
        """Remove ``[start, end)``, which has arrived or was unmapped or discarded. Return the pieces of it that were missing."""
        i, j = self._span(start, end)
        if i == j:
            return []
        gone = self.within(start, end)
        before, after = (self._starts[i], start, self._shifts[i]), (end, self._ends[j - 1], self._shifts[j - 1])
        rest = [p for p in (before, after) if p[0] < p[1]]
        for k in range(i, j):
            if self._shifts[k]:
                self._forget_moved(k)
        self._starts[i:j] = [p[0] for p in rest]
        self._ends[i:j] = [p[1] for p in rest]
        self._shifts[i:j] = [p[2] for p in rest]
        for a, b, shift in rest:
            if shift:
                insort(self._moved, (a + shift, b + shift, shift))
        self.bytes -= sum(p.end - p.start for p in gone)
        return gone

    def move(self, old: int, new: int, length: int) -> None:
        """Apply an ``mremap``: move the missing pages of ``[old, old + length)`` to ``new``, replacing whatever was there."""
        taken = self.drop(old, old + length)
        self.drop(new, new + length)
        for p in taken:
            self._put(Piece(p.start - old + new, p.end - old + new, p.source))

    def clear(self) -> None:
        """Remove all missing pages, because the address space is gone."""
        self.__init__()  # type: ignore[misc]

    def _span(self, start: int, end: int) -> tuple[int, int]:
        """Indices ``[i, j)`` of the pieces that ``[start, end)`` touches."""
        i = bisect_right(self._starts, start)
        if i and self._ends[i - 1] > start:
            i -= 1
        return i, max(i, bisect_left(self._starts, end))

    def _forget_moved(self, k: int) -> None:
        shift = self._shifts[k]
        del self._moved[bisect_left(self._moved, (self._starts[k] + shift, self._ends[k] + shift, shift))]

    def _put(self, p: Piece) -> None:
        """Insert a piece into a gap, joined to a neighbour that it continues."""
        start, end, shift = p.start, p.end, p.source - p.start
        self.bytes += end - start
        i = j = bisect_left(self._starts, start)
        if i and self._ends[i - 1] == start and self._shifts[i - 1] == shift:
            i -= 1
            start = self._starts[i]
        if j < len(self._starts) and self._starts[j] == end and self._shifts[j] == shift:
            end = self._ends[j]
            j += 1
        if shift:
            for k in range(i, j):
                self._forget_moved(k)
            insort(self._moved, (start + shift, end + shift, shift))
        self._starts[i:j], self._ends[i:j], self._shifts[i:j] = [start], [end], [shift]


class Placement(NamedTuple):
    """A range in one address space at which a piece of the source's memory must be installed."""

    space: int
    start: int
    end: int
    source: int


class Spaces:
    """The missing pages of a process and of the children that it forks during post-copy. Each address space is keyed by its userfaultfd."""

    def __init__(self) -> None:
        self.missing: dict[int, PageMap] = {}

    def open(self, space: int, ranges: Iterable[tuple[int, int]]) -> None:
        """Add a restored address space in which ``ranges`` are missing, at the source's addresses."""
        self.missing[space] = PageMap(ranges)

    def fork(self, space: int, child: int) -> None:
        """Apply a FORK event: ``child`` lacks the same pages as its parent ``space``."""
        self.missing[child] = self.missing[space].copy()

    def remove(self, space: int, start: int, end: int) -> None:
        """Apply a REMOVE or UNMAP event: the pages in this range are no longer needed."""
        self.missing[space].drop(start, end)

    def remap(self, space: int, old: int, new: int, length: int) -> None:
        """Apply a REMAP event: the missing pages move with their mapping."""
        self.missing[space].move(old, new, length)

    def close(self, space: int) -> None:
        """Forget an address space that has ended (``ESRCH``). An unknown one is ignored."""
        self.missing.pop(space, None)

    def find(self, space: int, addr: int, limit: int = 0) -> Piece | None:
        """Return the missing piece of ``space`` that begins at the page ``addr``, or None; see :meth:`PageMap.find`."""
        return self.missing[space].find(addr, limit)

    def places(self, source: int, source_end: int) -> list[Placement]:
        """Return every place, in all address spaces, where the source range ``[source, source_end)`` is still missing."""
        return [Placement(space, *p) for space, m in self.missing.items() for p in m.places(source, source_end)]

    def arrived(self, space: int, start: int, end: int) -> None:
        """Record that ``[start, end)`` has been installed, was already present, or is no longer mapped."""
        self.missing[space].drop(start, end)

    def left(self) -> list[tuple[int, int]]:
        """Return the sorted, merged source ranges that are missing in any address space."""
        return join((p.source, p.source + p.end - p.start) for m in self.missing.values() for p in m)

    def __bool__(self) -> bool:
        return any(self.missing.values())


def join(ranges: Iterable[tuple[int, int]]) -> list[tuple[int, int]]:
    """The union of half open ranges, in order; neighbours become one."""
    out: list[tuple[int, int]] = []
    for start, end in sorted(ranges):
        if out and start <= out[-1][1]:
            if end > out[-1][1]:
                out[-1] = (out[-1][0], end)
        elif start < end:
            out.append((start, end))
    return out


def subtract(ranges: Iterable[tuple[int, int]], without: Iterable[tuple[int, int]]) -> list[tuple[int, int]]:
    """The parts of ``ranges`` that are not in ``without``, in order, joined."""
    out: list[tuple[int, int]] = []
    gone = join(without)
    at = 0
    for start, end in join(ranges):
        while at < len(gone) and gone[at][1] <= start:
            at += 1
        k = at
        while k < len(gone) and gone[k][0] < end:
            if start < gone[k][0]:
                out.append((start, gone[k][0]))
            start = gone[k][1]
            k += 1
        if start < end:
            out.append((start, end))
    return out


def within(ranges: Sequence[tuple[int, int]], start: int, end: int) -> list[tuple[int, int]]:
    """Clip sorted, disjoint ranges to ``[start, end)``, using binary search."""
    first, last = bisect_right(ranges, start, key=lambda r: r[1]), bisect_left(ranges, end, key=lambda r: r[0])
    return intersect(ranges[first:last], [(start, end)])


def intersect(one: Sequence[tuple[int, int]], other: Sequence[tuple[int, int]]) -> list[tuple[int, int]]:
    """Return the intersection of two lists of sorted, disjoint ranges."""
    out = []
    i = j = 0
    while i < len(one) and j < len(other):
        start, end = max(one[i][0], other[j][0]), min(one[i][1], other[j][1])
        if start < end:
            out.append((start, end))
        if one[i][1] < other[j][1]:
            i += 1
        else:
            j += 1
    return out
