"""Record locks of one file as ranges, as the kernel splits and merges them, and who waits for whom."""

from __future__ import annotations

from collections.abc import Callable, Iterable

from mig.kernel.filelocks import F_UNLCK, F_WRLCK, LAST, Lock

WHOLE = (0, LAST)
"""All bytes: what flock(2) locks."""
WHOSE = 1 << 62
"""A byte that no file has.  Who asks about a lock there by F_OFD_GETLK is told the number of the open file at home, as the first byte."""


def put(held: Iterable[Lock], kind: int, start: int, end: int) -> list[Lock]:
    """What one owner holds after it set this range to ``kind`` (F_UNLCK: let go of it); in the order of the bytes."""
    rest: list[Lock] = [] if kind == F_UNLCK else [(kind, start, end)]
    for k, s, e in held:
        if s < start:
            rest.append((k, s, min(e, start - 1)))
        if e > end:
            rest.append((k, max(s, end + 1), e))
    out: list[Lock] = []
    for k, s, e in sorted(rest, key=lambda x: x[1]):
        if out and out[-1][0] == k and out[-1][2] + 1 == s:
            out[-1] = (k, out[-1][1], e)
        else:
            out.append((k, s, e))
    return out


def without(held: Iterable[Lock], others: Iterable[Lock]) -> list[Lock]:
    """What ``held`` has beyond ``others``, a stronger kind of lock included."""
    out = list(held)
    for kind, start, end in others:
        out = [lock for k, s, e in out for lock in (put([(k, s, e)], F_UNLCK, start, end) if k <= kind else [(k, s, e)])]
    return out


def in_the_way(held: Iterable[Lock], kind: int, start: int, end: int) -> Lock | None:
    """The first lock of another owner's ``held`` that keeps a lock of this kind away from this range."""
    return next(((k, s, e) for k, s, e in held if s <= end and start <= e and F_WRLCK in (k, kind)), None)


def closes_circle(asking: int, blockers: Iterable[int], waits_for: Callable[[int], Iterable[int]]) -> bool:
    """Whether one of ``blockers`` waits, itself or by others, for who is ``asking``."""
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
