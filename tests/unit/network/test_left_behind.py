"""A guest's exit waits for the connections that it has closed on earlier hosts, and reports what they may not have delivered."""

from __future__ import annotations

import asyncio

import pytest

from mig import timeouts
from mig.network import left_behind
from mig.network.left_behind import LeftBehind


def test_the_exit_waits_until_an_older_keeper_has_finished() -> None:
    async def run() -> None:
        left.note(1, None)
        waiting = asyncio.create_task(left.wait(is_killed=False))
        await asyncio.sleep(0)
        assert not waiting.done()
        left.on_keeper_closed(1)
        await waiting

    told: list[str] = []
    left = LeftBehind(told.append)
    asyncio.run(run())
    left.give_up()
    assert not told


def test_an_older_keeper_that_has_timed_out_is_reported(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(timeouts, "LAST_WORDS", lambda: 0.0)
    told: list[str] = []
    left = LeftBehind(told.append)
    left.note(1, None)
    left.on_keeper_closed(1)
    assert len(told) == 1 and not left


@pytest.mark.parametrize("is_killed", [False, True])
@pytest.mark.parametrize(("size", "words"), [(7, "up to 7 bytes"), (None, "may not have been delivered")])
def test_the_wait_times_out_with_an_error(monkeypatch: pytest.MonkeyPatch, is_killed: bool, size: int | None, words: str) -> None:
    if is_killed:
        monkeypatch.setattr(left_behind, "_KILLED_S", 0.0)
    else:
        monkeypatch.setattr(timeouts, "STALLED_PEER", lambda: 0.0)
    told: list[str] = []
    left = LeftBehind(told.append)
    left.note(1, size)
    asyncio.run(left.wait(is_killed=is_killed))
    left.give_up()
    (reason,) = told
    assert words in reason and not left
