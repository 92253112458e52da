"""Reconstruct the true order of a guest's overlapping memory calls when userfaultfd reports them out of order. No I/O.

``munmap``, ``mremap`` and ``fork`` queue their event after releasing the address space's lock. If a thread is delayed in between,
another thread's ``mremap`` can reuse the freed address and queue its event first. Applied in that order, the late ``UNMAP`` would
discard pages that are still needed (observed as zeros in place of data, after some hundred thousand calls by four threads).

The kernel lets no page be installed while such a call is in progress. So the pager waits until none is, and the events read by then form
a complete batch. Calls with disjoint ranges are ordered independently. Among the possible orders of overlapping calls, those are
rejected that leave pages missing where nothing is registered now, or that move a mapping onto pages that were still there. Of the rest,
the order that discards the fewest pages wins. A fork's position is then determined by probing the child alone: its address space is
independent from the fork on, and may be gone by now, so it must not influence the parent's order.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Sequence
from functools import cache
from itertools import combinations, permutations

from mig.kernel import uffd
from mig.kernel.uffd import Event
from mig.memory.ranges import PageMap

MOST = 5
"""The largest group of overlapping events for which all orders are tried. In larger groups, only one event may be out of place."""

Registered = Callable[[int, int], bool]
"""A predicate: whether an address (second argument) in an address space (first argument) can have missing pages now."""


def touches(e: Event) -> list[tuple[int, int]]:
    """Return the address ranges that an event affects; a fork affects all."""
    match e.kind:
        case uffd.EVENT_REMOVE | uffd.EVENT_UNMAP:
            return [(e.a, e.b)]
        case uffd.EVENT_REMAP:
            return [(e.a, e.a + e.n), (e.b, e.b + e.n)]
    return [(0, 1 << 64)]


def overlap(one: Event, other: Event) -> bool:
    """Return whether two events affect common addresses, so that their order matters."""
    return any(a < d and c < b for a, b in touches(one) for c, d in touches(other))


def settle(missing: PageMap, space: int, events: Sequence[Event], registered: Registered) -> list[Event]:
    """Sort a complete batch of one address space's events into the order in which they happened."""
    if len(events) < 2 or not any(overlap(a, b) for a, b in combinations(events, 2)):
        return list(events)
    ask = cache(registered)
    forks = [i for i, e in enumerate(events) if e.kind == uffd.EVENT_FORK]
    before: list[list[Event]] = [[] for _ in range(len(forks) + 1)]  # what happened before the first fork, then before the second …
    for group in _groups(events):
        here = _part(missing, [events[i] for i in group])
        if here:
            order = min(_orders(events, group), key=lambda order: _cost(here, space, [events[i] for i in order], order, ask))
        else:
            order = tuple(group)  # nothing is missing there: it does not matter
        at = 0
        for k, fork in enumerate(forks):
            born = _born(here, events, order, fork, at, ask)
            before[k] += [events[i] for i in order[at:born]]
            at = born
        before[-1] += [events[i] for i in order[at:]]
    return [e for k, some in enumerate(before) for e in [*some, *(events[f] for f in forks[k : k + 1])]]


def _groups(events: Sequence[Event]) -> list[list[int]]:
    """Group the indices of events that overlap, directly or transitively, ordered by first event. Forks are in no group."""
    groups: list[list[int]] = []
    for i, e in enumerate(events):
        if e.kind != uffd.EVENT_FORK:
            met = [g for g in groups if any(overlap(events[k], e) for k in g)]
            groups = [g for g in groups if g not in met] + [sorted([i, *(k for g in met for k in g)])]
    return sorted(groups)


def _part(missing: PageMap, events: Iterable[Event]) -> PageMap:
    """Return the missing pages in the ranges that these events affect."""
    part = PageMap()
    for p in (p for e in events for start, end in touches(e) for p in missing.within(start, end)):
        part.add(*p)
    return part


def _orders(events: Sequence[Event], group: Sequence[int]) -> Iterable[Sequence[int]]:
    orders: Iterable[Sequence[int]] = permutations(group)
    if len(group) > MOST:
        n = range(len(group))
        orders = (
            [*(x for x in group[:to] if x != group[k]), group[k], *(x for x in group[to:] if x != group[k])] for k in n for to in n[: k + 1]
        )
    for order in orders:
        # a discarding thread waits *before* it discards: nobody else has its range meanwhile
        if all(
            i < j or uffd.EVENT_REMOVE not in (events[i].kind, events[j].kind) or not overlap(events[i], events[j])
            for i, j in combinations(order, 2)
        ):
            yield order


def _happen(missing: PageMap, e: Event) -> None:
    if e.kind == uffd.EVENT_REMAP:
        missing.move(e.a, e.b, e.n)
    else:
        missing.drop(e.a, e.b)


def _cost(
    missing: PageMap, space: int, order: Sequence[Event], reported: Sequence[int], registered: Registered
) -> tuple[int, int, int, int]:
    """Score a candidate order by contradictions, doubts, discarded bytes and displaced events. The lowest score is the likeliest."""
    here = missing.copy()
    contradictions = doubts = 0
    for k, e in enumerate(order):
        if e.kind == uffd.EVENT_REMAP:
            contradictions += bool(here.within(e.b, e.b + e.n))
            later = any(x.kind == uffd.EVENT_REMAP and x.b < e.a + e.n and e.a < x.b + x.n for x in order[k + 1 :])
            doubts += not later and registered(space, e.a)  # but for MREMAP_DONTUNMAP nothing is there any more
        _happen(here, e)
    return contradictions + _impossible(here, order, space, registered), doubts, -here.bytes, _displaced(reported)


def _impossible(left: PageMap, events: Sequence[Event], space: int, registered: Registered) -> int:
    """Count the probed addresses that would be missing although they are not registered. Each event's range boundaries are probed."""
    ends = {x for e in events for r in touches(e) for x in r}
    return sum(not registered(space, x) for p in left for x in {p.start, *(x for x in ends if p.start < x < p.end)})


def _displaced(reported: Sequence[int]) -> int:
    return sum(a > b for a, b in combinations(reported, 2))


def _born(missing: PageMap, events: Sequence[Event], order: Sequence[int], fork: int, earliest: int, registered: Registered) -> int:
    """Return how many events of ``order`` happened before the fork event with index ``fork``."""
    removals = [(n, i) for n, i in enumerate(order) if events[i].kind == uffd.EVENT_REMOVE]  # these are told of before they happen
    first = max([earliest, *(n + 1 for n, i in removals if i < fork)])
    last = max(first, min([len(order), *(n for n, i in removals if i > fork)]))
    here, costs = missing.copy(), {}
    for k in range(last + 1):
        if k >= first:
            moved = sum(i > fork for i in order[:k]) + sum(i < fork for i in order[k:])
            costs[k] = _impossible(here, [events[i] for i in order], events[fork].a, registered), -here.bytes, moved
        if k < len(order):
            _happen(here, events[order[k]])
    return min(costs, key=costs.__getitem__)
