"""Chooses PID ranges, and decides when a cursor must move. No I/O."""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Sequence
from typing import NamedTuple

FIRST_PID = 300
"""The PID at which a kernel's cursor restarts when it wraps."""
MIN_SIZE = 64
"""The smallest usable range: CRIU's own processes need some of it."""
MAX_SIZE = 32768
_MAX_RECENT = 2048


class PidRange(NamedTuple):
    """Consecutive PIDs, including both ends."""

    first: int
    last: int

    @property
    def size(self) -> int:
        """The number of PIDs."""
        return self.last - self.first + 1

    def has(self, pid: int) -> bool:
        """Return whether ``pid`` is in the range."""
        return self.first <= pid <= self.last

    def overlaps(self, others: Iterable[PidRange]) -> bool:
        """Return whether one of ``others`` has a PID of the range."""
        return any(r.first <= self.last and self.first <= r.last for r in others)


def parse(stored: object) -> list[PidRange]:
    """Return the valid ranges in a list of pairs, which may come from a user's export."""
    found = []
    for pair in stored if isinstance(stored, list) else ():
        match pair:
            case [int(first), int(last)] if 0 < first <= last:
                found.append(PidRange(first, last))
    return found


def merge(ranges: Iterable[PidRange]) -> list[PidRange]:
    """Return the union of ``ranges`` as sorted ranges that neither overlap nor touch."""
    merged: list[PidRange] = []
    for r in sorted(ranges):
        if merged and r.first <= merged[-1].last + 1:
            merged[-1] = PidRange(merged[-1].first, max(merged[-1].last, r.last))
        else:
            merged.append(r)
    return merged


def singles(pids: Iterable[int]) -> list[PidRange]:
    """Return ranges that hold exactly ``pids``."""
    return merge(PidRange(p, p) for p in pids)


def without(ranges: Iterable[PidRange], pids: Iterable[int]) -> list[PidRange]:
    """Return the union of ``ranges``, less ``pids``."""
    rest = merge(ranges)
    for gap in singles(pids):
        halves = ((PidRange(r.first, min(r.last, gap.first - 1)), PidRange(max(r.first, gap.last + 1), r.last)) for r in rest)
        rest = [half for both in halves for half in both if half.size > 0]
    return rest


def margin(pid_max: int) -> int:
    """Return how many unreserved PIDs home's cursor keeps ahead of it: what home may allocate between two checks."""
    return min(pid_max // 16, MAX_SIZE)


def range_size(limit: int, guests: int) -> int:
    """Return the size of a new range below ``limit``, on a home that has ``guests`` other guests."""
    return max(2 * MIN_SIZE, min(MAX_SIZE, limit // (16 + 4 * guests)))


def newest(used: Sequence[PidRange], most: int) -> list[PidRange]:
    """Return the last of ``used`` that together have at most ``most`` PIDs."""
    first = len(used)
    while first > max(0, len(used) - _MAX_RECENT) and (most := most - used[first - 1].size) >= 0:
        first -= 1
    return list(used[first:])


def choose(
    size: int, limit: int, cursor: int, taken: Iterable[PidRange], recent: Sequence[PidRange], seed: int = 0,
    *, own: Sequence[PidRange] = (), living: Sequence[PidRange] = (),
) -> PidRange | None:  # fmt: skip
    """Return a range of at most ``size`` PIDs below ``limit`` that avoids ``taken``, or None if no usable one is left.

    The search starts opposite home's ``cursor``, and skips ``recent`` (used by earlier guests) while there is room. This maximizes the
    time until a PID is reused, which matters for files that are named after a process and outlive it. ``seed`` shifts the start,
    so that other nodes and boots, whose cursors are often close to this one, choose other PIDs.

    Without room it gives up, in this order: ``recent``, the size, the job's ``own`` earlier PIDs, and those of the processes that are
    ``living`` in other jobs' checkpoints. Of each history, the oldest PIDs go first.
    """
    taken = [*taken, PidRange(cursor, cursor + 2 * margin(limit)), PidRange(0, cursor + 2 * margin(limit) - limit + FIRST_PID)]
    if cursor >= limit:
        taken.pop()
    start = (cursor + limit // 2 + (seed + limit // 8) % max(1, limit // 4) - limit // 8) % limit
    for avoided, least in _fallbacks(max(MIN_SIZE, size // 2), recent, own, living):
        gaps = _gaps([*taken, *avoided], limit)
        later = [PidRange(max(g.first, start), g.last) for g in gaps if g.last >= start]
        wanted = max(least, min(size // 2, max((g.size for g in gaps), default=0)))
        if gap := next((g for g in (*later, *gaps) if g.size >= wanted), None):
            return PidRange(gap.first, min(gap.last, gap.first + size - 1))
    return None


def _fallbacks(
    size: int, recent: Sequence[PidRange], own: Sequence[PidRange], living: Sequence[PidRange]
) -> Iterator[tuple[Sequence[PidRange], int]]:
    """Yield what a range should avoid, with its least size, the most harmless choice first."""
    while recent:
        yield [*living, *own, *recent], size
        recent = recent[(len(recent) + 1) // 2 :]
    while own:
        yield [*living, *own], MIN_SIZE
        own = own[(len(own) + 1) // 2 :]
    yield living, MIN_SIZE
    yield (), MIN_SIZE


def _gaps(taken: Iterable[PidRange], limit: int) -> list[PidRange]:
    gaps, first = [], FIRST_PID
    for r in merge([*(r for r in taken if r.size > 0), PidRange(limit, limit)]):
        if first < min(r.first, limit):
            gaps.append(PidRange(first, min(r.first, limit) - 1))
        first = max(first, r.last + 1)
    return gaps


def clearance(cursor: int, reserved: Sequence[PidRange], pid_max: int) -> int:
    """Return how many PIDs home can allocate after ``cursor`` before it reaches one of ``reserved``, which is merged."""
    for r in reserved:
        if r.last > cursor:
            return max(0, r.first - cursor - 1)
    return max(0, pid_max - 1 - cursor) + max(0, reserved[0].first - FIRST_PID) if reserved else pid_max


def steer_home(cursor: int, reserved: Sequence[PidRange], pid_max: int) -> int:
    """Return where home's cursor should be: unchanged, or past the ``reserved`` ranges (merged) that it is about to reach."""
    ahead, wanted = clearance(cursor, reserved, pid_max), margin(pid_max)
    if ahead >= wanted:
        return cursor
    best, most = cursor, 2 * ahead
    for end in sorted((r.last for r in reserved), key=lambda end: (end <= cursor, end)):
        if (room := clearance(end, reserved, pid_max)) >= 2 * wanted:
            return end
        if room > most:
            best, most = end, room
    return best
