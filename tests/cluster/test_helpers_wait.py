"""A move that comes before omdiscd can fork helpers waits for that: they would take many times as long, on a slow machine too long."""

from __future__ import annotations

import signal
from typing import Any

import pytest

from tests.support.lab.helpers import migrate


@pytest.mark.thorough
def test_a_move_waits_for_the_helpers(lab: Any) -> None:
    lab.restart_daemon("n1")
    pid = lab.spawn("n1", ["sleep", "600"])
    migrate(lab, pid, "n2")
    first = parent_of_agent(lab, pid)
    assert "omdiscd.guests.forkserver" in lab.path("n1", f"/proc/{first}/cmdline").read_text(), "the agent was forked"
    lab.signal("n1", first, signal.SIGKILL)
    lab.wait_for(lambda: not lab.alive("n1", first))
    another = lab.spawn("n1", ["sleep", "600"])
    migrate(lab, another, "n2")
    assert parent_of_agent(lab, another) not in (0, 1, first, lab.daemon_pid("n1")), "forked by the next one"


def parent_of_agent(lab: Any, pid: int) -> int:
    """The parent, on n1, of the agent of process ``pid``."""
    agent = int(lab.run("n1", ["pgrep", "-f", f"mig[.]agent[.]main --pid {pid}( |$)"], check=True).stdout.split()[0])
    return int(lab.run("n1", ["ps", "-o", "ppid=", "-p", str(agent)], check=True).stdout)
