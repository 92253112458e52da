"""A signal that reaches a process by two routes is delivered once."""

from __future__ import annotations

import pytest

from mig.deputy.duplicates import WINDOW_S, DuplicateFilter


@pytest.mark.parametrize("first", [True, False])
def test_each_report_pairs_with_one_from_the_other_route(first: bool) -> None:
    f = DuplicateFilter()
    routes = (first, first, not first, not first, not first)
    assert [f.is_new("a", 0, is_direct=route) for route in routes] == [True, True, False, False, True]


def test_other_and_later_signals_are_new() -> None:
    f = DuplicateFilter()
    assert f.is_new("a", 0, is_direct=True)
    assert f.is_new("b", 0, is_direct=False)
    assert f.is_new("a", WINDOW_S, is_direct=False)
