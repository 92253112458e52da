"""Ranges of record locks, against a model that looks at each byte by itself."""

from __future__ import annotations

import itertools
import random

import pytest

from mig.homefs.locks.ranges import conflict, put, without, would_deadlock
from mig.kernel.filelocks import F_RDLCK, F_UNLCK, F_WRLCK, Lock, hand_over, in_turn

BYTES = 12


def each_byte(held: list[Lock]) -> dict[int, int]:
    return {b: kind for kind, start, end in held for b in range(start, end + 1)}


@pytest.mark.parametrize("seed", range(20))
def test_ranges_are_what_each_byte_is(seed: int) -> None:
    rnd = random.Random(seed)
    held: list[Lock] = []
    model: dict[int, int] = {}
    for _ in range(60):
        start = rnd.randrange(BYTES)
        end, kind = rnd.randrange(start, BYTES), rnd.choice([F_RDLCK, F_WRLCK, F_UNLCK])
        here = range(start, end + 1)
        held = put(held, kind, start, end)
        model = {b: k for b, k in model.items() if b not in here} | ({} if kind == F_UNLCK else dict.fromkeys(here, kind))
        assert each_byte(held) == model
        assert all(a[2] < b[1] and (a[0] != b[0] or a[2] + 1 < b[1]) for a, b in itertools.pairwise(held)), held
        wanted = rnd.choice([F_RDLCK, F_WRLCK])
        assert (conflict(held, wanted, start, end) is not None) == any(F_WRLCK in (k, wanted) for b, k in model.items() if b in here)
        other = put(put([], F_RDLCK, 0, end), F_WRLCK, start, end)
        strong = each_byte(other)
        assert each_byte(without(held, other)) == {b: k for b, k in model.items() if strong.get(b, -1) < k}


class Holder:
    """Has a lock, and hears what its heir has got."""

    def __init__(self, lock: Lock, reads: bool) -> None:
        self.held, self.heirs, self.reads = put([], *lock), list[Lock](), reads

    def set(self, lock: Lock) -> None:
        self.held = put(self.held, *lock)

    def free(self, lock: Lock) -> bool:
        return conflict(self.heirs, *lock) is None


@pytest.mark.parametrize("lock", [(F_WRLCK, 5, 9), (F_WRLCK, 5, 5), (F_RDLCK, 5, 9), (F_RDLCK, 5, 5)])
@pytest.mark.parametrize("reads", [True, False])
def test_a_lock_that_is_handed_over_is_never_free_as_a_whole(lock: Lock, reads: bool) -> None:
    holder, steps = Holder(lock, reads or lock[0] == F_RDLCK), in_turn(lock)
    _, start, end = lock
    for _ in hand_over(holder, lock):
        assert conflict(holder.held + holder.heirs, F_WRLCK, start, end) or (start == end and not holder.reads)
        if lock[0] == F_WRLCK and end > start:
            assert conflict(holder.held + holder.heirs, F_RDLCK, start, end)
        if not conflict(holder.held, *steps[0]):
            holder.heirs = put(holder.heirs, *steps.pop(0))
    assert holder.held == []
    assert holder.heirs == [lock] and steps == []


def test_circles_of_waiting() -> None:
    waits = {1: [2], 2: [3], 3: [2, 4], 4: []}
    assert not would_deadlock(9, [1], waits.__getitem__)
    waits[4] = [9]
    assert would_deadlock(9, [1], waits.__getitem__)
    assert not would_deadlock(9, [], waits.__getitem__)
