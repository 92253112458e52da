"""States that a crash leaves on a guard, in which it must not start a job from its checkpoint."""

from __future__ import annotations

import asyncio
from pathlib import Path

import pytest

from mig.checkpoints.disk import About
from mig.guard import failback, state

JOB = "7-1234-0f1e2d3c"


@pytest.fixture
def about(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> About:
    monkeypatch.setattr(state, "GUARDS", tmp_path)
    state.job(JOB).open(about := About(7, 1234, "0f1e2d3c", "job", 1000, 1000, root=str(state.tree(JOB))))
    return about


def refusal(about: About) -> failback.Refused | None:
    return asyncio.run(failback.refused(state.job(JOB), about))


def test_a_job_waits_for_the_record_of_its_takeover(about: About) -> None:
    """Without it, home does not learn to which checkpoint it must roll its files back."""
    assert (why := refusal(about)) and not why.final
    state.note_taken(JOB, state.Taken(1))
    assert refusal(about) is None


def test_a_job_that_has_ended_is_not_restarted(about: About) -> None:
    """The restart would roll back the results that home fetches."""
    state.note_taken(JOB, state.Taken(1))
    state.note_end(about.root, 0)
    assert (why := refusal(about)) and why.final
