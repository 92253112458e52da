"""A deputy that gets no CPU time is waited for. The freezer stands in for the load."""

from __future__ import annotations

import asyncio
import itertools
import signal
import socket
from collections.abc import Callable

import pytest

from mig import timeouts
from mig.agent.deputy_handle import DeputyHandle
from mig.deputy.convert import Conversion, Deputy
from tests.support.kernel.deputy_lab import SLEEPER, Start, Target, built, ended, start

__all__ = ["built", "start"]


def expiring_twice(target: Target) -> Callable[[], float]:
    """Return a timeout that expires twice, and then thaws the target."""
    calls = itertools.count()

    def seconds() -> float:
        if next(calls) < 2:
            return 0.001
        target.group.thaw()
        return 60.0

    return seconds


async def end(deputy: Deputy) -> None:
    handle = DeputyHandle(deputy.pid, lambda s: None, lambda: None, lambda m: None, lambda: None)
    handle.adopt(deputy)
    await handle.end(7 << 8)
    handle.close()


def test_it_exits_with_the_status_of_its_guest(start: Start, monkeypatch: pytest.MonkeyPatch) -> None:
    deputy = (target := start(SLEEPER)).convert()
    target.group.freeze()
    monkeypatch.setattr(timeouts, "DEPUTY_ENDED", expiring_twice(target))
    asyncio.run(end(deputy))
    assert ended(target.process) == 7


def test_its_first_message_may_be_late(start: Start, monkeypatch: pytest.MonkeyPatch) -> None:
    target, start_deputy = start(SLEEPER), Conversion.start_deputy
    monkeypatch.setattr(Conversion, "start_deputy", lambda self: target.group.begin_to_freeze() or start_deputy(self))
    monkeypatch.setattr(timeouts, "DEPUTY", expiring_twice(target))
    asyncio.run(end(target.convert()))
    assert ended(target.process) == 7


@pytest.mark.parametrize("program", [SLEEPER, "print('up', flush=True)\nwhile True: pass"], ids=["sleeps", "spins"])
def test_one_that_ignores_the_order_is_killed(start: Start, monkeypatch: pytest.MonkeyPatch, program: str) -> None:
    target, (ours, theirs) = start(program), socket.socketpair(type=socket.SOCK_SEQPACKET)
    monkeypatch.setattr(timeouts, "DEPUTY_ENDED", lambda: 0.01)
    with theirs:
        asyncio.run(end(Deputy(target.pid, ours, -1)))
    assert ended(target.process) == 128 + signal.SIGKILL
