"""How long is waited: on ordinary machines what the table says, on slow ones longer, and never long for somebody who stands still."""

from __future__ import annotations

import asyncio
import math
import os
from pathlib import Path

import pytest

from mig import paths, progress, timeouts
from mig.config import Config
from mig.errors import BadInput
from mig.progress import MOST, Standstill
from mig.timeouts import Limit, Silence, WhileFrozen, Work

ALL = [x for x in vars(timeouts).values() if isinstance(x, Limit)] + list(timeouts.STEPS.values())


@pytest.fixture(autouse=True)
def ordinary(monkeypatch: pytest.MonkeyPatch, tmp_path: Path) -> None:
    """No factor from outside, and none stays."""
    monkeypatch.setattr(paths, "RUN", tmp_path)
    monkeypatch.setenv("MIG_PATIENCE", "1")


def test_an_ordinary_machine_has_what_the_table_says() -> None:
    assert len(ALL) > 60
    assert [x() for x in ALL] == [x.seconds for x in ALL]
    assert [timeouts.by_slowness(x) for x in (0.5, 1, 4, 9.9)] == [1] * 4


def test_a_slow_machine_waits_longer_but_not_for_somebody_who_stands_still() -> None:
    timeouts.use(12)
    assert Work(20.0)() == 240
    assert Silence(10.0)() == 30 and Silence(2.0)() == 24
    assert WhileFrozen(10.0)() == 30 and WhileFrozen(1.0)() == 12
    assert WhileFrozen(600.0)() == 600, "what depends on memory has its time, and no more"
    for x in ALL:
        assert x.seconds <= x() <= max(x.seconds, x.most)


def test_who_wants_to_join_a_slow_pool_is_heard() -> None:
    """Its certificate is not known, and is waited for, before it is asked what it wants; it waits as long for the answer."""
    timeouts.use(100)
    assert 2 * timeouts.STRANGER() < min(timeouts.PROOF(), timeouts.INVITED())


def test_between_two_nodes_the_larger_factor_counts() -> None:
    assert Silence(5.0)(3.0) == 15
    timeouts.use(4)
    assert Silence(5.0)(3.0) == 20 and Silence(5.0)() == 20
    timeouts.adopt_peer_factor(2)
    assert timeouts.factor() == 4
    timeouts.adopt_peer_factor(5)
    assert timeouts.factor() == 5 and os.environ["MIG_PATIENCE"] == "5", "what is started from here has it too"


@pytest.mark.parametrize(("said", "counts"), [(0.0, 1), (-3, 1), (math.nan, 1), (math.inf, 100), (1e9, 100), (2.5, 2.5)])
def test_what_another_node_may_say(said: float, counts: float) -> None:
    assert timeouts.sane(said) == counts
    assert Work(1.0)(said) == counts


def test_commands_have_it_from_omdiscd(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.delenv("MIG_PATIENCE")
    assert timeouts.factor() == 1
    for factor in (7.5, 7.5, 3):
        timeouts.publish_factor(factor)
        assert timeouts.factor() == factor
    (paths.RUN / "patience").write_text("rubbish")
    assert timeouts.factor() == 1
    timeouts.publish_factor(1)
    assert not (paths.RUN / "patience").exists()


def test_who_computes_is_not_given_up() -> None:
    s = Standstill(100.0, 20.0)
    assert not any(s.over(100.0 + t, t / 30) for t in range(1, 250)), "a thirtieth of a CPU is progress"
    assert not s.over(360.0, 8.3)
    assert s.over(370.0, 8.3), "20 s without any"


def test_who_goes_round_in_circles_is_given_up_in_the_end() -> None:
    s = Standstill(0.0, 20.0)
    assert next(t for t in range(10000) if s.over(t, t)) == MOST * 20


def test_the_setting() -> None:
    assert Config.from_map({"patience": 10}).patience == 10
    for wrong in (0.5, -1):
        with pytest.raises(BadInput):
            Config.from_map({"patience": wrong})


def test_a_step_that_gets_on_is_not_given_up() -> None:
    done = iter(range(1000))

    async def go() -> None:
        assert await progress.of(asyncio.sleep(0.5, "here"), lambda: next(done), 0.1, most=math.inf) == "here"
        work = asyncio.ensure_future(asyncio.sleep(60))
        with pytest.raises(TimeoutError):
            await progress.of(work, lambda: 1, 0.1)
        assert work.cancelled(), "nothing of it goes on"

    asyncio.run(go())
