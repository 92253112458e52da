"""What goes wrong in a move is undone, whichever way it shows."""

from __future__ import annotations

import asyncio
import errno

import pytest

from mig import losses, timeouts
from mig.errors import MigError, MoveFailed
from mig.migration.machine import Outcome, Step
from mig.migration.runner import Runner, as_error

PLAN = [Step.ASK, Step.FREEZE, Step.DRAIN]


class Acts:
    """A source that notes what it is told, and whose commit fails with ``error``."""

    def __init__(self, error: Exception) -> None:
        self.error = error
        self.undone: list[Step] = []

    async def do(self, step: Step) -> None:
        pass

    async def undo(self, step: Step) -> None:
        self.undone.append(step)

    async def write_commit(self) -> None:
        raise self.error

    async def send_go(self) -> None:
        raise AssertionError

    async def ask_destination(self) -> str:
        raise AssertionError

    def ahead(self) -> float:
        return 0


@pytest.mark.parametrize("error", [OSError("the disk is full"), MoveFailed("somebody thawed its cgroup meanwhile")])
def test_a_commit_that_fails_is_rolled_back(error: Exception) -> None:
    acts = Acts(error)
    result = asyncio.run(Runner(acts, PLAN).run())
    assert result.outcome is Outcome.ROLLED_BACK and acts.undone == PLAN[::-1]
    told: MigError = as_error(result, "it was not moved", "n2")
    assert str(error) in told.message


@pytest.mark.parametrize(("error", "is_lost"), [(OSError(errno.EMFILE, "no descriptor"), True), (ProcessLookupError(), False)])
def test_an_undo_that_fails_is_reported_and_the_rollback_goes_on(error: Exception, is_lost: bool) -> None:
    class Failing(Acts):
        async def undo(self, step: Step) -> None:
            await super().undo(step)
            if step is Step.DRAIN:
                raise error

    losses.take()
    asyncio.run(Runner(acts := Failing(MoveFailed("at the commit")), PLAN).run())
    assert acts.undone == PLAN[::-1]
    assert ["its unread input (no descriptor)" in loss for loss in losses.take()] == [True] * is_lost


@pytest.mark.parametrize("advances", [True, False])
def test_the_timeout_of_the_locks_step_restarts_on_progress(monkeypatch: pytest.MonkeyPatch, advances: bool) -> None:
    class Slow(Acts):
        checks = 0

        async def do(self, step: Step) -> None:
            while not advances or self.checks < 8:  # twice the timeout
                await asyncio.sleep(0.001)

        def ahead(self) -> float:
            self.checks += 1
            return self.checks * advances

    monkeypatch.setitem(timeouts.STEPS, "locks", lambda: 0.01)
    result = asyncio.run(Runner(Slow(MoveFailed("at the commit")), [Step.LOCKS]).run())
    assert ("at the commit" if advances else "step locks took longer") in str(result.cause)


def test_a_timeout_within_a_step_is_not_reported_as_the_step_s_own() -> None:
    class Unanswered(Acts):
        async def do(self, step: Step) -> None:
            raise TimeoutError

    result = asyncio.run(Runner(Unanswered(MoveFailed("at the commit")), [Step.ASK]).run())
    assert str(result.cause) == "step ask got no answer in time"
