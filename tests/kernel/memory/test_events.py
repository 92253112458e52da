"""A program that changes its address space while its pages are still arriving reads only what it wrote: the real pager, the real kernel.

No CRIU and no network here: the memory of a running process is taken away from it, under its own feet, and the pager gives it back page by
page from a copy.  This is repeated with the same process for as long as the test takes.
"""

from __future__ import annotations

import errno
import os
import socket
import time
from collections.abc import Callable
from pathlib import Path

import pytest

from mig.memory.pager.eventlog import EventLog
from mig.memory.pager.pager import Pager
from tests.guests.build import Guests, build
from tests.support.kernel.missing_memory import Source, take_memory
from tests.support.kernel.tracked_memory import Run, run

__all__ = ["run"]


@pytest.fixture(scope="module")
def guests(tmp_path_factory: pytest.TempPathFactory) -> Guests:
    return build(tmp_path_factory.mktemp("guests"))


def give_back(pid: int, seconds: float, at: Path) -> dict[str, int]:
    """One life of a pager: take the memory, serve until all of it has arrived; returns its counts."""
    fd, copy, ranges = take_memory(pid)
    with socket.socket(socket.AF_UNIX) as listener:
        listener.bind(str(at))
        listener.listen(1)
        pairs = [socket.socketpair() for _ in range(2)]
        said: list[str] = []
        pager = Pager(listener, lambda op, **m: said.append(op), lambda: said.append("broken"), EventLog())
        pager.guest.layout([(0, pid, ranges)])
        pager.guest.adopt(fd, pid)
        source = Source(copy, ranges, pairs[0][1], pairs[1][1], seconds)
        pager.connected(pairs[0][0], pairs[1][0])
        pager.start_push()
        while not pager.finished():
            pager.step([f for f, _ in pager.poll.poll(1.0 if pager.idle else 0)])
        pager.finish()
        assert "broken" not in said
        for a, b in pairs:
            for s in (a, b):
                try:
                    s.shutdown(socket.SHUT_RDWR)
                except OSError as e:
                    assert e.errno in (errno.ENOTCONN, errno.EBADF)
        for t in source.threads:
            t.join()
        for a, b in pairs:
            a.close()
            b.close()
        pager.poll.close()
    at.unlink()
    return pager.counts


@pytest.mark.parametrize("children", [True, False])
def test_churn_while_pages_arrive(guests: Guests, run: Callable[..., Run], tmp_path: Path, children: bool) -> None:
    g = run(guests.churn, "-m", 8, "-t", 4, "-b", 4, *(() if children else ("-n",)))
    g.line()
    until = time.monotonic() + float(os.environ.get("CHURN_SECONDS", "2"))
    turns = 0
    while time.monotonic() < until:
        counts = give_back(g.pid, 0.5, tmp_path / "socket")
        assert g.process.poll() is None, g.line()
        turns += 1
    said = g.ask("all")
    assert said.endswith("wrong=0"), said
    print(turns, counts, g.ask("count"))
