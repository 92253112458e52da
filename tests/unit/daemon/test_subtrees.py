"""Which subtrees of a guest the balancer considers for a split."""

from __future__ import annotations

import pytest
from omdiscd.balance.subtrees import busy_subtrees, step_length


@pytest.mark.parametrize(
    ("children", "busy", "expected"),
    [
        pytest.param({1: [2, 3, 4]}, {2, 3}, [2, 3], id="idle children stay"),
        pytest.param({1: [2], 2: [3]}, {3}, [], id="one line of work moves as a whole"),
        pytest.param({1: [2]}, {1, 2}, [2], id="a busy root keeps its place"),
        pytest.param({1: [2, 3], 2: [4], 3: [5]}, {4, 5}, [2, 3], id="a shell goes with its command"),
        pytest.param({1: [2], 2: [3, 4]}, {3, 4}, [3, 4], id="make below a script"),
        pytest.param({}, {1}, [], id="no children"),
    ],
)
def test_busy_subtrees(children: dict[int, list[int]], busy: set[int], expected: list[int]) -> None:
    assert busy_subtrees(1, children, lambda pid: 1.0 if pid in busy else 0.01, 0.6) == expected


def test_workers_are_alike_unless_some_have_been_much_shorter() -> None:
    assert step_length([0.5, 3.0], []) == 6.0
    assert step_length([0.5, 5.9], [5.6, 5.8]) == 5.9
    assert step_length([0.5, 1.0], [5.0, 7.0]) == 6.0
    assert step_length([0.5, 20.0], [5.0, 7.0]) is None
    assert step_length([0.5, 1.0], [0.7, 7.0]) is None
