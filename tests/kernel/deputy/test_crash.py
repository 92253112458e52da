"""The converter itself dies half-way: nothing of the old program runs, and a second one puts it right."""

from __future__ import annotations

import asyncio
import contextlib
import itertools
import os
import signal
import subprocess
import time
from collections.abc import Callable

import pytest

from mig.deputy.convert import Conversion, Deputy, DeputyError, convert, read_code
from mig.deputy.helper import Helper
from mig.deputy.repair import Journal, journal_path, repair
from mig.kernel import procfs
from tests.support.kernel.deputy_lab import (
    NANOSLEEP,
    SLEEP,
    SLEEPER,
    THREADS,
    WAITS,
    Start,
    Target,
    agent,
    asleep,
    at_work,
    built,
    ended,
    slept,
    start,
    waited,
)
from tests.support.waiting import until

__all__ = ["built", "start"]

NOTES = 7
"""That a conversion with a holder makes."""


def convert_and_die(t: Target, step: str, *, hold: bool = False) -> None:
    """In a child of ours, which ends by SIGKILL right after this step; "unnoted N": instead of its N-th note."""

    def die(name: str) -> None:
        if name == step:
            os.kill(os.getpid(), signal.SIGKILL)

    child = os.fork()
    if not child:
        try:
            write = Journal(t.pid)

            notes = itertools.count(1)

            def journal(job: Conversion) -> None:
                die(f"unnoted {next(notes)}")
                write(job)

            convert(t.pid, thaw=t.group.thaw, freeze=t.group.freeze, hold=hold, on_step=die, journal=journal)
        finally:
            os._exit(1)
    assert os.waitpid(child, 0)[1] == signal.SIGKILL
    until(lambda: procfs.status(t.pid).tracer == 0, "the kernel lets go of it")


TIMES = 40
"""At which a helper is killed at least, 0.1 ms apart: a conversion takes 3 ms, or as long as a busy machine likes."""


def vdso(pid: int) -> bytes:
    """Where a converter makes its first calls."""
    m = next(m for m in procfs.maps(pid) if m.path == "[vdso]")
    return read_code(pid, m.start, m.size)


def test_a_conversion_makes_so_many_notes(start: Start) -> None:
    notes = 0

    def count(job: Conversion) -> None:
        nonlocal notes
        notes += 1

    t = start(SLEEPER)
    t.group.freeze()
    with agent(t.convert(hold=True, journal=count)) as a:
        a.exit(0)
    assert notes == NOTES and ended(t.process) == 0


@pytest.mark.parametrize("code", [WAITS, THREADS], ids=["waits", "threads"])
@pytest.mark.parametrize(
    "step", ["caught", "mapped", "link", "binary", "descriptors", "held", "ready", *(f"unnoted {n}" for n in range(1, NOTES + 1))]
)
def test_parked_and_put_back(start: Start, step: str, code: str) -> None:
    t = start(code, stdin=subprocess.PIPE)
    at_work(t, code)
    t.group.freeze()
    before, code_before = t.inner(), vdso(t.pid)
    convert_and_die(t, step, hold=True)

    def parked() -> bool:
        calls = [procfs.syscall(t.pid, x) for x in procfs.threads(t.pid)]
        return all(c is not None and c.nr == 34 for c in calls)

    if step in ("caught", "unnoted 1"):
        assert t.group.is_frozen()
    else:
        until(parked, "every thread sleeps in pause()")
    with pytest.raises(DeputyError, match="before it changed anything" if step == "unnoted 1" else "as it was before") as e:
        repair(t.pid, t.group.thaw, t.group.freeze)
    assert e.value.rolled_back and t.group.is_frozen() and t.inner() == before and not journal_path(t.pid).exists()
    assert vdso(t.pid) == code_before
    t.group.thaw()
    if code is WAITS:
        assert waited(t)
    else:
        used = procfs.stat(t.pid)
        until(lambda: procfs.stat(t.pid).utime > used.utime, "its threads work")


def test_death_right_after_the_exec_is_no_failure(start: Start) -> None:
    t = start(SLEEPER)
    t.group.freeze()
    child = os.fork()
    if not child:
        job = Conversion(t.pid, Journal(t.pid))
        job.seize()
        t.group.thaw()
        job.prepare(0, False, lambda pid: None, lambda step: None, None)
        job.exec()
        os._exit(0)
    os.waitpid(child, 0)
    with agent(repair(t.pid, t.group.thaw, t.group.freeze)) as a:
        a.next()  # its Hello, which nobody had read
        a.exit(8 << 8)
        assert ended(t.process) == 8


def test_a_journal_of_another_process_is_not_used(start: Start) -> None:
    t = start(SLEEPER)
    t.group.freeze()
    convert_and_die(t, "link")
    t.group.kill()
    t.process.wait()
    with pytest.raises(DeputyError) as e:
        repair(t.pid)
    assert not e.value.rolled_back and not journal_path(t.pid).exists()
    with pytest.raises(DeputyError):
        repair(t.pid)


def with_a_helper_killed(t: Target, when: Callable[[], object]) -> DeputyError | None:
    """What the conversion says whose helper was killed then; None where it was done before that, and the deputy has ended."""

    async def go() -> None:
        with Helper() as h:
            asking = asyncio.create_task(h.convert(t.pid, str(t.group.path)))
            while not (when() or asking.done()):
                await asyncio.sleep(0)
            os.kill(h.pid, signal.SIGKILL)
            with agent(await asking) as a:
                a.exit(1 << 8)

    try:
        asyncio.run(go())
    except DeputyError as e:
        return e
    return None


@pytest.mark.thorough
def test_a_helper_killed_in_the_middle_is_replaced_by_one_that_repairs(start: Start) -> None:
    # thousands of descriptors give us the time to hit it; on a busy machine we may have no turn all the same, and need another process
    code = "import os,resource,time; resource.setrlimit(7, (4000, 4000)); x = [os.open('/dev/null', 0) for _ in range(3900)]\n"
    error = None
    while error is None:
        t = start(code + "print('up', flush=True); time.sleep(1000)")
        t.group.freeze()
        before = t.inner()
        error = with_a_helper_killed(t, lambda t=t: journal_path(t.pid).exists() and not t.group.is_frozen())  # type: ignore[misc]
    assert "as it was before" in str(error) and error.rolled_back and t.group.is_frozen() and t.inner() == before
    assert not journal_path(t.pid).exists()


def test_a_helper_exits_if_a_threaded_process_is_killed_in_the_middle(start: Start) -> None:
    """Its parent cannot reap the process before that, and the agent, which would kill the helper after a timeout, may be dead."""
    many = "import os, resource; resource.setrlimit(7, (4000, 4000)); x = [os.open('/dev/null', 0) for _ in range(3900)]\n"
    t = start(many + THREADS)  # each descriptor takes an injected call
    t.group.freeze()

    async def go() -> None:
        with Helper() as h, contextlib.suppress(DeputyError):
            asking = asyncio.create_task(h.convert(t.pid, str(t.group.path)))
            await asyncio.sleep(0)  # it sends the request; the waits below block the loop, so its timeout cannot strike
            until(lambda: journal_path(t.pid).exists() and not t.group.is_frozen(), "the conversion has begun")
            os.kill(t.pid, signal.SIGKILL)
            until(lambda: procfs.state(h.pid) == "Z", "the helper exits")
            (await asking).sock.close()  # on a busy machine the kill may come after the conversion

    asyncio.run(go())
    assert ended(t.process) == 128 + signal.SIGKILL and not journal_path(t.pid).exists()


async def convert_and_kill(t: Target, after: float) -> Deputy | None:
    """Kill the helper so many seconds after its first note: the deputy that came of it, or None where all is as before."""
    with Helper() as h:
        await asyncio.sleep(0.2)  # it is ready
        asking = asyncio.create_task(h.convert(t.pid, str(t.group.path)))
        while not (journal_path(t.pid).exists() or asking.done()):
            await asyncio.sleep(0)
        time.sleep(after)
        os.kill(h.pid, signal.SIGKILL)
        try:
            return await asking
        except DeputyError as e:
            assert e.rolled_back
            return None


@pytest.mark.thorough
def test_a_helper_killed_at_any_time(start: Start) -> None:
    """From right after the first note until it is done: it is a deputy, or it is as it was, and never lost.  Until both were seen."""
    t = start(SLEEPER)
    deputies = n = 0
    while n < TIMES or not 0 < deputies < n:
        t.group.freeze()
        until(t.group.is_frozen, "frozen")
        before, code_before = t.inner(), vdso(t.pid)

        # where so many were all too early, or all too late, the others are later and later, or at once
        after = n * 0.0001 if n < TIMES else 0 if deputies else (n - TIMES) * 0.005
        deputy = asyncio.run(convert_and_kill(t, after))
        if deputy is None:
            until(t.group.is_frozen, "frozen as before")
            assert t.inner() == before and vdso(t.pid) == code_before
            t.group.thaw()
        else:
            deputies += 1
            with agent(deputy) as a:
                a.exit(n % 100 << 8)
            assert ended(t.process) == n % 100
            t = start(SLEEPER)
        n += 1


def test_a_helper_killed_before_it_began(start: Start) -> None:
    t = start(NANOSLEEP, SLEEP)
    asleep(t)
    t.group.freeze()
    error = with_a_helper_killed(t, lambda: True)
    assert error and "before it changed anything" in str(error) and error.rolled_back and t.group.is_frozen()
    t.group.thaw()
    assert slept(t.line())


def test_a_converter_that_had_no_room_for_its_journal(start: Start) -> None:
    """Nobody knows what it has changed, so the process does not count as unchanged."""
    t = start(SLEEPER)
    t.group.freeze()
    convert_and_die(t, "link")
    journal_path(t.pid).write_text("")
    with pytest.raises(DeputyError, match="no room") as e:
        repair(t.pid)
    assert not e.value.rolled_back and not journal_path(t.pid).exists()
