"""A pager whose guest is out of memory says so and waits: the real pager, and a real memory limit."""

from __future__ import annotations

import contextlib
import os
import socket
import sys
from collections.abc import Callable, Iterator
from pathlib import Path

import pytest

from mig.kernel import hierarchies
from mig.memory.pager.eventlog import EventLog
from mig.memory.pager.pager import Pager
from mig.messages.message import Message
from tests.support.kernel.missing_memory import Source, take_memory
from tests.support.kernel.tracked_memory import Run, run

__all__ = ["run"]

GUEST = "data = bytearray(b'x') * (8 << 20); print('ready', flush=True); input(); print(data.count(b'x'))"


@contextlib.contextmanager
def without_memory(pid: int) -> Iterator[Callable[[], object]]:
    """Give a process 1 MiB more, and no OOM killer. Yield the function that lifts the limit."""
    v1, v2 = (hierarchies.find(hierarchies.of(pid), controller) for controller in ("memory", ""))
    own = v1 or v2
    assert own is not None
    (group := (own.path if v1 else own.mount) / f"mig-test-{os.getpid()}-memory").mkdir()
    limit = group / ("memory.limit_in_bytes" if v1 else "memory.max")
    try:
        limit.write_text("1M")
        if v1:
            (group / "memory.oom_control").write_text("1")
            (group / "memory.swappiness").write_text("0")
        else:
            Path(f"/proc/{pid}/oom_score_adj").write_text("-1000")
            (group / "memory.swap.max").write_text("0")
        (group / "cgroup.procs").write_text(str(pid))
        yield lambda: limit.write_text("1G")
    finally:
        (own.path / "cgroup.procs").write_text(str(pid))
        group.rmdir()


def test_pages_are_installed_once_there_is_memory_again(run: Callable[..., Run]) -> None:
    guest = run(sys.executable, "-Sc", GUEST)
    assert guest.line() == "ready"
    fd, copy, ranges = take_memory(guest.pid)
    shortages: list[bool] = []
    with contextlib.ExitStack() as stack:
        lift_limit = stack.enter_context(without_memory(guest.pid))

        def say(m: Message) -> None:
            if m.op == "no memory":
                shortages.append(m.to_map()["on"])
                lift_limit()

        (demand, demand_far), (push, push_far) = (map(stack.enter_context, socket.socketpair()) for _ in range(2))
        pager = Pager(None, say, lambda: pytest.fail("it takes the connection for broken"), EventLog())
        stack.callback(pager.poll.close)
        pager.guest.layout([(0, guest.pid, ranges)])
        pager.guest.adopt(fd, guest.pid)
        source = Source(copy, ranges, demand_far, push_far, 0)
        pager.connected(demand, push)
        pager.start_push()
        while not pager.finished():
            pager.step(pager.ready(1.0 if pager.idle else 0))
        pager.finish()
        demand.shutdown(socket.SHUT_RDWR)
        for thread in source.threads:
            thread.join()
    assert shortages == [True, False] and guest.ask("") == str(8 << 20)
