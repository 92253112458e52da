"""Record locks pass from a frozen original to home's file server, past those who wait for them."""

from __future__ import annotations

import asyncio
import contextlib
import fcntl
import os
from collections.abc import Iterator
from functools import partial
from pathlib import Path

import pytest

from mig.deputy import release_locks
from mig.kernel import cgroup, filelocks
from mig.kernel.filelocks import records
from mig.kernel.tracepoints import Counter
from mig.model import HeldLock
from tests.support.kernel.homefs_host import Home, Host, home, host, stop
from tests.support.waiting import until

__all__ = ["home", "host"]

HOLD = """
    f = os.open("file", os.{mode})
    for kind, n, start in {locks}: fcntl.lockf(f, kind, n, start)
    say("held"); sys.stdin.readline()
"""
WAIT = 'f = open("file", "r+b"); say("asks"); fcntl.lockf(f, {kind}, {n}, {start}); say("held"); sys.stdin.readline()'


def blocked() -> set[int]:
    """Who waits for a record lock."""
    lines = (line.split() for line in Path("/proc/locks").read_text().splitlines())
    return {int(words[5]) for words in lines if words[1:3] == ["->", "POSIX"]}


async def table(home: Home) -> list[HeldLock]:
    """What the file server has for the guest."""
    return list(home.ask("locks")["locks"])


@pytest.fixture
def group() -> Iterator[cgroup.Cgroup]:
    g = cgroup.Cgroup(cgroup.root() / f"mig-test-let-go-{os.getpid()}")
    g.create()
    yield g
    g.kill()
    g.remove()


@pytest.mark.parametrize(
    ("mode", "locks", "waits"),
    [
        ("O_RDWR", ["EX, 0, 0"], ["EX, 0, 0", "SH, 0, 0", "EX, 10, 5"]),
        ("O_RDWR", ["EX, 1, 7", "SH, 100, 50"], ["EX, 1, 7", "EX, 0, 0", "EX, 20, 120"]),
        ("O_WRONLY", ["EX, 0, 0"], ["EX, 0, 0", "SH, 0, 0"]),
    ],
)
def test_who_waits_longer_does_not_get_in_between(
    home: Home, host: Host, group: cgroup.Cgroup, mode: str, locks: list[str], waits: list[str]
) -> None:
    home.run('open("file", "wb").write(b"x" * 1000)')
    hold = HOLD.format(mode=mode, locks="[" + ", ".join(f"(fcntl.LOCK_{k})" for k in locks) + "]")
    original = home.start(hold)
    assert original.line() == "held"
    waiting = []
    for w in waits:
        kind, n, start = w.split(", ")
        waiting.append(home.start(WAIT.format(kind=f"fcntl.LOCK_{kind}", n=n, start=start)))
        assert waiting[-1].line() == "asks"
        until(lambda: waiting[-1].pid in blocked(), "it waits")
    group.add(original.pid)
    group.freeze()
    home.ask("inherit", pids=[original.pid])
    copy = host.start(hold)
    assert copy.line() == "held"
    assert records(original.pid)

    asyncio.run(release_locks.hand_over_all([original.pid], partial(table, home)))

    assert not records(original.pid) and group.is_frozen() and group.procs() == [original.pid]
    stop(original)
    home.ask("arrived")
    # nobody has got anything; who was woken looks and waits again
    until(lambda: blocked() >= {w.pid for w in waiting}, "all wait")
    copy.end()
    for w in waiting:
        w.go_on()
    for w in waiting:
        assert w.line() == "held"
        w.end()


def test_what_the_guest_has_unlocked_is_free(home: Home, host: Host, group: cgroup.Cgroup) -> None:
    home.run('open("file", "wb").write(b"x" * 1000)')
    hold = HOLD.format(mode="O_RDWR", locks="[(fcntl.LOCK_EX, 0, 0)]")
    original = home.start(hold)
    assert original.line() == "held"
    waiting = home.start(WAIT.format(kind="fcntl.LOCK_EX", n=0, start=0))
    assert waiting.line() == "asks"
    until(lambda: waiting.pid in blocked(), "it waits")
    group.add(original.pid)
    group.freeze()
    home.ask("inherit", pids=[original.pid])
    copy = host.start(hold)
    assert copy.line() == "held"
    copy.end()
    asyncio.run(release_locks.hand_over_all([original.pid], partial(table, home)))
    assert waiting.line() == "held"
    stop(original)
    home.ask("arrived")
    waiting.end()


def test_who_has_none_is_left_alone() -> None:
    async def nobody_asks() -> list[HeldLock]:
        raise AssertionError

    asyncio.run(release_locks.hand_over_all([os.getpid()], nobody_asks))


def test_the_table_is_not_fetched_for_each_file(home: Home, group: cgroup.Cgroup) -> None:
    original = home.start('for n in range(20): fcntl.lockf(os.open(str(n), os.O_RDWR | os.O_CREAT), 2)\nsay("held"); sys.stdin.readline()')
    assert original.line() == "held"
    group.add(original.pid)
    group.freeze()
    fetched = []

    async def counted() -> list[HeldLock]:
        fetched.append(await table(home))
        return fetched[-1]

    asyncio.run(release_locks.hand_over_all([original.pid], counted))
    left = records(original.pid)
    stop(original)
    assert not left and len(fetched) == 1


def test_a_lock_that_the_guest_has_downgraded_does_not_stall_the_others(home: Home, host: Host, group: cgroup.Cgroup) -> None:
    home.run('open("file", "wb").close()')
    locks = [(fcntl.LOCK_EX, 5, 0), (fcntl.LOCK_EX, 5, 10)]
    original = home.start(HOLD.format(mode="O_RDWR", locks=locks))
    assert original.line() == "held"
    group.add(original.pid)
    group.freeze()
    home.ask("inherit", pids=[original.pid])
    copy = host.start(HOLD.format(mode="O_RDWR", locks=[*locks, (fcntl.LOCK_SH, 5, 0)]))
    assert copy.line() == "held"
    asyncio.run(release_locks.hand_over_all([original.pid], partial(table, home)))
    left = records(original.pid)
    stop(original)
    copy.end()
    assert not left


@pytest.mark.thorough
def test_the_wait_for_many_ranges_is_not_restarted_for_each(home: Home, host: Host, group: cgroup.Cgroup) -> None:
    home.run('open("file", "wb").close()')
    hold = HOLD.format(mode="O_RDWR", locks="[(fcntl.LOCK_EX, 2, 3 * n) for n in range(300)]")
    original = home.start(hold)
    assert original.line() == "held"
    group.add(original.pid)
    group.freeze()
    home.ask("inherit", pids=[original.pid])
    inode = os.stat(f"/proc/{original.pid}/cwd/file").st_ino
    with contextlib.closing(Counter("filelock/posix_lock_inode", f"i_ino == {inode} && ret == 1")) as waits:  # FILE_LOCK_DEFERRED
        copy = host.start(hold)
        assert copy.line() == "held"
        until(waits.read, "the server waits")
        count = waits.read()
    asyncio.run(release_locks.hand_over_all([original.pid], partial(table, home)))
    stop(original)
    taken = next(iter(filelocks.records(home.ask("locks")["locks"][0]["thread"][1]).values()))
    copy.end()
    assert count < 10 and len(taken) == 300
