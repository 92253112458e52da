"""Arithmetic on the byte ranges of record locks, which split and merge as in the kernel, and deadlock detection."""

from __future__ import annotations

from bisect import bisect_left, bisect_right
from collections.abc import Callable, Iterable
from itertools import accumulate
from operator import itemgetter

from mig.kernel.filelocks import F_UNLCK, F_WRLCK, LAST, Lock

WHOLE = (0, LAST)
"""The range of all bytes, which flock(2) locks."""
WHOSE = 1 << 62
"""A magic offset beyond any file.  F_OFD_GETLK there returns the FUSE file handle as the lock's first byte."""
_START, _END = itemgetter(1), itemgetter(2)


def put(held: list[Lock], kind: int, start: int, end: int) -> list[Lock]:
    """Return an owner's locks after it sets this range to ``kind`` (F_UNLCK unlocks).  Both lists are sorted by offset."""
    first, last = bisect_left(held, start - 1, key=_END), bisect_right(held, end + 1, key=_START)
    rest: list[Lock] = [] if kind == F_UNLCK else [(kind, start, end)]
    for k, s, e in held[first:last]:  # those that overlap or touch it
        if s < start:
            rest.append((k, s, min(e, start - 1)))
        if e > end:
            rest.append((k, max(s, end + 1), e))
    out: list[Lock] = []
    for k, s, e in sorted(rest, key=_START):
        if out and out[-1][0] == k and out[-1][2] + 1 == s:
            out[-1] = (k, out[-1][1], e)
        else:
            out.append((k, s, e))
    return [*held[:first], *out, *held[last:]]


def without(held: Iterable[Lock], others: list[Lock]) -> list[Lock]:
    """Return the parts of ``held`` that ``others`` do not cover with a lock at least as strong."""
    out: list[Lock] = []
    others = sorted(others, key=_START)
    starts, reach = [start for _, start, _ in others], list(accumulate((end for _, _, end in others), max))
    for k, s, e in held:
        parts = [(k, s, e)]
        for kind, start, end in others[bisect_left(reach, s) : bisect_right(starts, e)]:
            if k <= kind:
                parts = put(parts, F_UNLCK, start, end)
        out += parts
    return out


def conflict(held: Iterable[Lock], kind: int, start: int, end: int) -> Lock | None:
    """Return the first of another owner's locks ``held`` that conflicts with a lock of ``kind`` on this range."""
    return next(((k, s, e) for k, s, e in held if s <= end and start <= e and F_WRLCK in (k, kind)), None)


def would_deadlock(asking: int, blockers: Iterable[int], waits_for: Callable[[int], Iterable[int]]) -> bool:
    """Return whether one of ``blockers`` waits, directly or transitively, for the owner ``asking``."""
    seen: set[int] = set()
    todo = list(blockers)
    while todo:
        one = todo.pop()
        if one == asking:
            return True
        if one not in seen:
            seen.add(one)
            todo += waits_for(one)
    return False
