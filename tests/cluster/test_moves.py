"""Moving again and again, and with daemons that die: programs that verify themselves find no fault."""

from __future__ import annotations

import itertools
import json
import os
import statistics
from collections.abc import Callable
from typing import Any

import pytest

from tests.support.lab.helpers import USERS, migrate, where
from tests.support.lab.moving_programs import Start, Told, start

__all__ = ["start"]


def verify(t: Told) -> None:
    """Everything that it can check is as it should be."""
    assert t.ask("all", "all").endswith("wrong=0")
    os.write(t._to, b"files\n")
    for name in ("seq", "seq.offset"):
        assert t.wait_for("file").startswith(f"file /var/tmp/g/{name} ")
    assert float(t.ask("clock", "clock").split("skew=")[1]) < 0.5


@pytest.mark.parametrize("moves", [pytest.param(7, marks=pytest.mark.thorough), pytest.param(100, marks=pytest.mark.long)])
def test_many_moves(lab: Any, start: Start, record_property: Callable[[str, object], None], moves: int) -> None:
    t = start("verify", "-m", "4", "-t", "3", "-f", "/var/tmp/g/seq", "-o", "20", "-p", "2000")
    ids = t.ask("ids", "ids")
    pauses, totals = [], []
    for i, to in enumerate(itertools.islice(itertools.cycle(["n2", "n3", "home"]), moves), 1):
        result = migrate(lab, t.pid, to)
        pauses.append(result["pause_ms"])
        totals.append(result["total_ms"])
        t.new()
        if i % 10 == 0 or i == 5:
            verify(t)
            assert t.ask("ids", "ids") == ids
    assert where(lab, t.pid) == "n2"
    t.wait_for("tick")
    verify(t)
    t.end(37)
    pause, longest, total = statistics.median(pauses), max(pauses), statistics.median(totals)
    told = f"{moves} moves: pause median {pause:.0f} ms, longest {longest:.0f}; in all median {total:.0f} ms"
    print(told)
    record_property("moves", told)


@pytest.mark.parametrize(
    ("name", "args", "command", "answer"),
    [
        ("verify", ["-m", "64", "-w", "4", "-t", "5", "-p", "2000", "-f", "/var/tmp/g/seq"], "count", "count"),
        ("tree", [], "count", "count"),
        ("files.py", ["/var/tmp/g/files", "flock", "posix"], "state", "state"),
    ],
    ids=["memory and threads", "tree", "files"],
)
@pytest.mark.parametrize("uid", USERS)
def test_programs_that_verify_themselves(lab: Any, start: Start, uid: int, name: str, args: list[str], command: str, answer: str) -> None:
    t = start(name, *args, uid=uid)
    t.ask(command, answer)
    for to in ("n2", "n3", "home", "n3"):
        migrate(lab, t.pid, to)
        t.ask(command, answer)
        if name == "verify":
            verify(t)
    t.end(9)


@pytest.mark.thorough
def test_daemons_may_die(lab: Any, start: Start) -> None:
    t = start("verify", "-m", "4", "-f", "/var/tmp/g/seq", "-o", "20", "-p", "1000")
    migrate(lab, t.pid, "n2")
    for node in ("n1", "n2"):
        lab.run(node, f"kill -9 {lab.daemon_pid(node)}", check=True)
        lab.wait_for(lambda n=node: not lab.daemon_pid(n), what="the daemon is dead")
        t.wait_for("tick")
    verify(t)
    for node in ("n1", "n2"):
        lab.restart_daemon(node)
        t.wait_for("tick")
    lab.wait_for(lambda: where(lab, t.pid) == "n2", what="mosps at home shows the guest")

    def hosted() -> bool:
        rows = json.loads(lab.run("n2", ["mosps", "-a", "--json"], check=True).stdout)
        return any(r["pid"] == t.pid and r["home"] == "n1" for r in rows)

    lab.wait_for(hosted, what="mosps at the host shows the guest")
    for to in ("n3", "home", "n2"):
        migrate(lab, t.pid, to)
        verify(t)
    lab.run("n1", f"kill -9 {lab.daemon_pid('n1')}", check=True)
    t.end(21)
    lab.restart_daemon("n1")
    lab.wait_for(lambda: where(lab, t.pid) == "", what="a guest that ended meanwhile is not shown")


@pytest.mark.thorough
def test_the_clock_page_of_a_guest_stays_there_when_it_comes_home(lab: Any) -> None:
    """A thread may stand frozen inside the vdso of a time namespace; without one at home it ended by SIGBUS, about once in 45 moves."""
    pid = lab.spawn("n1", ["python3", "-c", "import time\nwhile True: time.monotonic()"])
    for to in ("n2", "home"):
        migrate(lab, pid, to)
    ours = lab.run("n1", "readlink /proc/self/ns/time", check=True).stdout
    guest = lab.run("n1", f"grep -lE '^NSpid:.*[[:space:]]{pid}$' /proc/[0-9]*/status | grep -v '^/proc/{pid}/'", check=True).stdout.split()
    assert len(guest) == 1, guest
    its = lab.run("n1", f"readlink {guest[0].removesuffix('status')}ns/time", check=True).stdout
    assert its.startswith("time:") and its != ours
