"""A program that opens and closes pipes all the time."""

from __future__ import annotations

import pytest

from tests.support.lab.helpers import servant

CHURN = """
def churn():
    ends = [os.open(os.devnull, os.O_RDONLY) for _ in range(8)]
    while True:
        r, w = os.pipe()
        os.close(r)
        ends.append(w)
        os.close(ends.pop(0))
        time.sleep(0.0005)
thread = threading.Thread(target=churn, daemon=True)
thread.start()
"""


@pytest.mark.thorough
def test_it_moves_although_it_always_has_one_end_of_a_new_pipe(lab):
    """Such a pipe seems to be shared with others, and is closed before home can duplicate it."""
    with servant(lab) as s:
        s.do(CHURN)
        for to in ("n2", "n3", "home"):
            s.move(to)
            assert s.ask("thread.is_alive()")
