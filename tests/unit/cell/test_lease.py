"""A guest stands still when its home's permission has run out, and goes on when that comes again."""

from __future__ import annotations

import asyncio
import time
from collections.abc import Callable
from types import SimpleNamespace
from typing import Any

from mig.cell.lease import Lease
from mig.messages.home import MayRun

AHEAD = 7_000_000_000
"""Nanoseconds by which home's clock is ahead."""


def lease(held: Callable[[], bool] = lambda: False) -> tuple[Lease, list[str]]:
    said: list[str] = []
    group: Any = SimpleNamespace(thaw=lambda: said.append("on"), begin_to_freeze=lambda: said.append("still"), procs=list)
    return Lease(group, AHEAD, held), said


def until(seconds: float) -> MayRun:
    return MayRun(until=int((time.monotonic() + seconds) * 1e9) + AHEAD)


def watched(it: Lease) -> None:
    async def watch() -> None:
        task = asyncio.create_task(it.watch())
        await asyncio.sleep(0)
        task.cancel()

    asyncio.run(watch())


def test_it_runs_as_long_as_it_may() -> None:
    it, said = lease()
    it.renew(until(1000))
    assert it.given
    watched(it)
    assert said == []


def test_it_stands_still_until_home_is_heard_again() -> None:
    it, said = lease()
    it.renew(until(-1))
    watched(it)
    it.renew(until(-1))  # a word that was long on its way
    watched(it)
    it.renew(until(1000))
    watched(it)
    assert said == ["still", "still", "on"]


def test_what_a_checkpoint_holds_is_left_to_it() -> None:
    holders: list[str] = []
    it, said = lease(held=lambda: bool(holders))
    it.renew(until(-1))
    it.enforce()
    holders.append("a checkpoint")
    it.enforce()
    it.renew(until(1000))
    it.enforce()
    assert said == ["still"]
    holders.clear()
    it.enforce()
    assert said == ["still", "on"]


def test_what_a_checkpoint_has_let_go_on_stands_still_at_once() -> None:
    it, said = lease()
    it.enforce()  # nobody has limited it yet
    it.renew(until(-1))
    it.enforce()
    it.enforce()
    assert said == ["still", "still"]
