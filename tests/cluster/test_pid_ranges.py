"""No PID is in use twice among a home and its guests."""

from __future__ import annotations

import os
import subprocess
from typing import Any

import pytest

from tests.support.lab.helpers import Servant, servant, where
from tests.support.waiting import PATIENCE

ALLOCATE = """
def allocate(count):
    found = []
    for i in range(count):
        thread = threading.Thread(target=int)
        thread.start()
        thread.join()
        found.append(thread.native_id)
        if i % 20 == 19:
            time.sleep(0.01)
    return found
"""
"""Threads take their IDs from the same cursor as processes, at a fraction of the cost."""


def allocate(s: Servant, count: int) -> list[int]:
    s.do(ALLOCATE)
    return list(s.ask(f"allocate({count})"))


def small_lab(own_lab: Any) -> Any:
    """Return a lab whose n1 has pid_max 32768, on kernels that have that setting per namespace."""
    lab = own_lab()
    if tuple(map(int, os.uname().release.split("-")[0].split(".")[:2])) >= (6, 14):
        init = lab.lab.pid_file(lab.lab.node("n1")).read_text().strip()
        subprocess.run(["nsenter", "-t", init, "-p", "sh", "-c", "echo 32768 > /proc/sys/kernel/pid_max"], check=True)
    return lab


def set_cursor(lab: Any, pid: int) -> None:
    lab.run("n1", f"echo {pid} > /proc/sys/kernel/ns_last_pid", check=True)


@pytest.mark.thorough
def test_children_of_different_guests_have_different_pids(lab: Any) -> None:
    with servant(lab) as a, servant(lab) as b, servant(lab) as at_home:
        a.move("n2")
        b.move("n2")
        seen = [p for s in (a, b, at_home) for p in allocate(s, 20)]
        a.move("home")
        seen += [p for s in (a, b, at_home) for p in allocate(s, 20)]
        assert len(set(seen)) == len(seen)


@pytest.mark.thorough
def test_a_guest_is_told_when_home_has_entered_its_range(own_lab: Any) -> None:
    lab = own_lab()
    with servant(lab) as s:
        s.move("n2")
        (pid,) = allocate(s, 1)
        set_cursor(lab, pid)
        lab.wait_for(lambda: not 0 <= int(lab.run("n1", "echo $$").stdout) - pid < 1000, "home's cursor has left the range")
        assert s.end() == 0
        (error,) = lab.wait_for(lambda: lab.events("n1", kind="error", pid=s.pid), "an event")
        assert "processes at home have got PIDs from its range" in error["error"]


@pytest.mark.thorough
def test_a_range_is_renewed_and_home_skips_it_with_pid_max_32768(own_lab: Any) -> None:
    lab = small_lab(own_lab)
    with servant(lab) as busy, servant(lab) as idle, servant(lab) as at_home:
        busy.move("n2")
        idle.move("n3")
        many, (next_of_idle,) = allocate(busy, 4000), allocate(idle, 1)
        assert max(many) - min(many) > 2048, "it has had several ranges"
        # Start a range, so that it lasts to the end: one that is chosen later may have the PIDs of home's exited threads.
        while abs(many[-1] - many[-21] - 20) < 10:
            many += allocate(busy, 20)
        set_cursor(lab, next_of_idle - 5000 if next_of_idle > 5300 else 28000 + next_of_idle % 4000)
        of_home = allocate(at_home, 6000)
        later = allocate(idle, 100) + allocate(busy, 100)
        assert not set(later) & set(of_home)
        assert not set(later[:100]) & set(many)
        assert not busy.ask(f"os.path.exists('/proc/{many[-1]}')") and busy.end() == 0  # its own child: no warning
        assert not lab.events("n1", kind="error")


@pytest.mark.thorough
def test_the_pids_in_a_checkpoint_stay_free_for_a_restart(own_lab: Any) -> None:
    lab = small_lab(own_lab)
    with servant(lab) as s, servant(lab) as at_home:
        s.move("n2")
        child = s.ask("(p := subprocess.Popen(['sleep', '600'])).pid")
        s.move("n3")
        lab.ask("n1", "save", wait=PATIENCE, pid=s.pid)
        lab.wait_for(lambda: lab.alive("n1", child), "the child has a deputy")
        lab.signal("n1", child, 15)
        lab.wait_for(lambda: not lab.alive("n1", child), "the child has exited")
        set_cursor(lab, child - 3000)
        assert child not in allocate(at_home, 4000)
        lab.run("n3", "kill -KILL $(pgrep -x mig-keeper)", check=True)
        lab.wait_for(lambda: lab.events("n1", kind="move", pid=s.pid, was="stored", outcome="arrived") and where(lab, s.pid), "a restart")
        assert s.ask("p.wait()") == -15, "the signal is replayed"
