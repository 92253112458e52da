"""The CPU time that mosps and the event ``end`` report for a guest covers all of its nodes and all of its children."""

from __future__ import annotations

from typing import Any

from tests.support.lab.helpers import servant

WORK = """
import time
def child(seconds):
    if pid := os.fork():
        return os.waitpid(pid, 0)[1]
    while time.process_time() < seconds:
        pass
    os._exit(0)
"""


def test_cpu_time_includes_children_that_have_exited_on_any_node(lab: Any) -> None:
    with servant(lab) as s:
        s.do(WORK)
        s.do("child(0.3)")
        s.move("n2")
        s.do("child(0.3)")
        s.move("n3")
        lab.wait_for(lambda: any(g["pid"] == s.pid and g["cpu_s"] >= 0.58 for g in lab.guests("n1")), "mosps counts both children")
        s.do("child(0.3)")
        assert s.end() == 0
        (end,) = lab.wait_for(lambda: [e for e in lab.events("n1") if e.get("pid") == s.pid and e["kind"] == "end"], "the event")
        assert end["cpu_s"] >= 0.88  # home counts in clock ticks
