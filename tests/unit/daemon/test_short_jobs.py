"""Which jobs are too short to be sent away."""

from __future__ import annotations

import itertools

from omdiscd.moves.short_jobs import IN_A_ROW, SHORT, ShortJobs


def test_a_program_that_was_short_several_times_in_a_row() -> None:
    running: set[int] = set()
    pids = itertools.count(1)
    brief = ShortJobs(lambda pid, _: pid in running)

    def begin(now: float, program: str = "cc") -> bool:
        running.add(pid := next(pids))
        return brief.begins(now, 1000, program, pid, 0)

    def end() -> None:
        running.clear()

    for n in range(IN_A_ROW):
        assert not begin(n * SHORT / 2), "not known yet"
        end()
    assert begin(IN_A_ROW * SHORT / 2)
    assert not begin(IN_A_ROW * SHORT / 2, "other")
    later = IN_A_ROW * SHORT / 2 + 2 * SHORT
    assert not begin(later), "the one before still runs"


def test_who_comes_seldom_is_not_known() -> None:
    brief = ShortJobs(lambda *_: False)
    assert not any(brief.begins(n * 10 * SHORT, 0, "cc", n, 0) for n in range(10))
