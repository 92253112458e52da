"""When a job is saved."""

from __future__ import annotations

import pytest

from mig.agent.recovery.supervisor import next_in


def saved(every: float, *, guarded: bool, count: int) -> list[float]:
    """Ages at which the first checkpoints are taken."""
    ages = [0.0]
    while len(ages) < count:
        ages.append(ages[-1] + next_in(every, len(ages), ages[-1], guarded=guarded))
    return ages


def test_a_guard_has_a_checkpoint_soon() -> None:
    """And each file that the job opens later follows before long, as it may be lost with its home at any time."""
    assert saved(600, guarded=True, count=11) == [0, 3, 6, 12, 24, 48, 96, 192, 384, 768, 1368]
    assert saved(600, guarded=False, count=4) == [0, 60, 660, 1260]


@pytest.mark.parametrize("guarded", [False, True])
def test_nobody_waits_longer_than_he_wanted(guarded: bool) -> None:
    assert saved(2, guarded=guarded, count=4) == [0, 2, 4, 6]
