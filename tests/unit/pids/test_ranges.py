"""The choice of PID ranges, and the steering of home's and a cell's cursor."""

from __future__ import annotations

import random

import pytest

from mig.pids import ranges
from mig.pids.ranges import FIRST_PID, PidRange

PID_MAX = 32768


def pids(some: list[PidRange]) -> set[int]:
    return {p for r in some for p in range(r.first, r.last + 1)}


def test_ranges_that_touch_or_overlap_are_merged() -> None:
    assert ranges.merge([PidRange(9, 9), PidRange(1, 5), PidRange(2, 3), PidRange(6, 7)]) == [PidRange(1, 7), PidRange(9, 9)]


@pytest.mark.parametrize("cursor", [2, 5000, 16384, 31000, PID_MAX - 1])
def test_sixty_guests_get_distinct_ranges_away_from_the_cursor(cursor: int) -> None:
    live = ranges.singles(random.Random(cursor).sample(range(PID_MAX), 30))
    held: list[PidRange] = []
    for guests in range(60):
        found = ranges.choose(ranges.range_size(PID_MAX, guests), PID_MAX, cursor, [*live, *held], [])
        assert found is not None and FIRST_PID <= found.first < found.last < PID_MAX
        held.append(found)
    assert len(pids(held)) == sum(r.size for r in held)
    assert not pids(held) & pids(live)
    assert ranges.clearance(cursor, ranges.merge(held), PID_MAX) >= ranges.margin(PID_MAX)


def test_recently_used_pids_are_avoided_while_there_is_room() -> None:
    assert ranges.choose(1000, PID_MAX, 100, [], [PidRange(16484, 16600)]) == PidRange(16601, 17600)
    assert ranges.choose(1000, PID_MAX, 100, [], [PidRange(0, PID_MAX)]) == PidRange(16484, 17483)


def test_the_oldest_of_the_recently_used_pids_are_reused_first() -> None:
    recent = [PidRange(first, first + 1023) for first in range(0, PID_MAX, 1024)]
    found = ranges.choose(1000, PID_MAX, 100, [], recent)
    assert found is not None and found.last < PID_MAX // 2


def test_a_smaller_range_comes_before_a_jobs_own_pids_and_those_before_another_jobs() -> None:
    everything, living = [PidRange(0, PID_MAX)], ranges.singles(range(0, PID_MAX, 200))
    own = [PidRange(0, 9000), PidRange(9101, PID_MAX)]
    assert ranges.choose(2048, PID_MAX, 100, [], everything, own=own, living=living) == PidRange(9001, 9100)
    found = ranges.choose(2048, PID_MAX, 100, [], everything, own=everything, living=living)
    assert found is not None and found.size == 199 and not found.overlaps(living)


def test_a_crowded_home_gives_its_largest_gap_or_nothing() -> None:
    crowd = ranges.singles(p for p in range(0, PID_MAX, 50) if p != 20000)
    assert ranges.choose(2048, PID_MAX, 100, crowd, []) == PidRange(19951, 20049)
    assert ranges.choose(2048, PID_MAX, 100, ranges.singles(range(0, PID_MAX, 50)), []) is None


def test_a_range_respects_the_hosts_smaller_limit() -> None:
    found = ranges.choose(2048, PID_MAX, 3_000_000, [], [])
    assert found is not None and found.size == 2048 and found.last < PID_MAX


@pytest.mark.parametrize("seed", range(10))
def test_home_never_reaches_a_reserved_pid_in_three_laps(seed: int) -> None:
    chance = random.Random(seed)
    starts = chance.sample(range(FIRST_PID, PID_MAX), 6)
    held = ranges.merge(PidRange(first, min(first + chance.randrange(2000), PID_MAX - 1)) for first in starts)
    cursor = 0
    for _ in range(300):
        cursor = ranges.steer_home(cursor, held, PID_MAX)
        forks = chance.randrange(1, ranges.margin(PID_MAX))
        steps = [PidRange(cursor + 1, min(cursor + forks, PID_MAX - 1))]
        if cursor + forks >= PID_MAX:
            steps.append(PidRange(FIRST_PID, FIRST_PID + cursor + forks - PID_MAX))
        assert not any(max(s.first, r.first) <= min(s.last, r.last) for s in steps for r in held)
        cursor = steps[-1].last


def test_the_seed_shifts_a_range_by_up_to_an_eighth():
    firsts = {ranges.choose(64, PID_MAX, 1000, [], [], seed).first - 1000 for seed in range(0, PID_MAX, 64)}
    assert firsts == set(range(PID_MAX * 3 // 8, PID_MAX * 5 // 8, 64))


@pytest.mark.parametrize(("most", "kept"), [(9, 0), (10, 1), (29, 2), (99, 3)])
def test_the_oldest_ranges_are_forgotten_first(most, kept):
    used = [PidRange(first, first + 9) for first in (900, 400, 700)]
    assert ranges.newest(used, most) == used[3 - kept :]


def test_invalid_stored_ranges_are_dropped():
    assert ranges.parse([[5, 9], [9, 5], [-1, 2], [1], "ab", None, [1.5, 2]]) == [PidRange(5, 9)]
    assert ranges.parse(7) == []
