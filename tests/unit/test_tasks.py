"""Parts of a daemon."""

from __future__ import annotations

import asyncio
import errno
import time

import pytest

from mig import losses, tasks
from mig.tasks import lasting, paced, poll


def test_a_part_that_fails_begins_anew(caplog: pytest.LogCaptureFixture) -> None:
    begun = []

    async def part() -> None:
        begun.append(1)
        if len(begun) < 3:
            raise NotADirectoryError(20, "it found a file")
        await asyncio.Event().wait()

    async def run() -> None:
        task = asyncio.ensure_future(lasting(part, 0.001))
        while len(begun) < 3:
            await asyncio.sleep(0.001)
        task.cancel()
        with pytest.raises(asyncio.CancelledError):
            await task

    asyncio.run(run())
    assert len(caplog.records) == 2


def test_a_poll_ends_with_its_condition_its_event_or_its_error() -> None:
    async def run() -> None:
        answers, event = [True, True, False, False], asyncio.Event()
        await poll(answers.pop, 0.001)
        asyncio.get_running_loop().call_soon(event.set)
        await poll(answers.pop, 3600, event)
        assert answers == [True]
        with pytest.raises(IndexError):
            await poll([].pop, 0.001)

    asyncio.run(run())


def test_an_expensive_scan_skips_beats() -> None:
    async def pause_after_scan() -> float:
        async with paced(0.05):
            end = time.process_time() + 0.01
            while time.process_time() < end:
                pass
            scanned = time.monotonic()
        return time.monotonic() - scanned

    assert asyncio.run(pause_after_scan()) >= 0.2


def test_a_supervised_task_restarts_until_it_returns(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(tasks, "_RESTART_S", 0.001)
    failures, reported = [KeyError(), ValueError()], []

    async def part() -> None:
        if failures:
            raise failures.pop()

    async def run() -> None:
        await tasks.Tasks(reported.append).supervise(part)

    asyncio.run(run())
    assert not failures and list(map(type, reported)) == [ValueError]


def test_the_failure_of_a_lasting_loop_is_a_warning(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(losses, "_has_unhandled", False)
    losses.take_warnings()
    failures = [asyncio.CancelledError(), OSError(errno.EMFILE, "Too many open files")]

    async def part() -> None:
        raise failures.pop()

    with pytest.raises(asyncio.CancelledError):
        asyncio.run(lasting(part, 0.001))
    (warning,) = losses.take_warnings("n2")
    assert warning.startswith("on n2, a helper has had an error (too many files are open)")
