"""A checkpoint that is given up leaves the job as it was, with all that had been typed for it."""

from __future__ import annotations

import threading
import time

import pytest

from tests.cluster.conftest import LabUnderTest
from tests.faults.conftest import HOME, Faults, faults
from tests.support.lab.helpers import Shell, where
from tests.support.waiting import PATIENCE

__all__ = ["faults"]  # a fixture

GIVES_UP = 1.0
"""Seconds after which home has given up a checkpoint for a move."""
READER = """
import os, sys, time
while not os.path.exists("/var/tmp/read"): time.sleep(0.05)
for line in sys.stdin: print("got", line.strip(), flush=True)
"""


@pytest.mark.thorough
def test_a_move_takes_along_what_a_checkpoint_had_taken_out(lab: LabUnderTest, faults: Faults) -> None:
    """It is ordered while the job stands dumped, with a line in its terminal that it has not read."""
    lab.admit_as_real(True)
    lab.path(HOME, "/var/tmp/reader.py").write_text(READER)
    sh = Shell(lab)
    sh.type("mosrun -q -A 5s -N n2 python3 -S /var/tmp/reader.py")
    pid = lab.wait_for(lambda: next((g["pid"] for g in lab.guests(HOME) if g["comm"] == "python3"), 0), "it runs elsewhere")

    def saved() -> int:
        return len(lab.events(HOME, kind="checkpoint", outcome="saved", pid=pid))

    sh.c.sendline("one")
    seen = saved()
    lab.wait_for(lambda: saved() > seen + 1, "it was given the line, as it does not seem to wait for any")
    faults.set("n2", "after_dump", "hang")
    faults.wait("n2", "after_dump")
    move = threading.Thread(target=lambda: lab.ask(HOME, "migrate", wait=PATIENCE, pid=pid, to="n3"))
    move.start()
    time.sleep(GIVES_UP)
    faults.clear("n2", "after_dump")
    move.join()
    assert where(lab, pid) == "n3"
    sh.type("two")  # its echo must be over before the job prints, or it may land between two writes of one print()
    lab.path(HOME, "/var/tmp/read").touch()
    sh.c.expect_exact("got two\r\n")
    assert sh.c.before == "got one\r\n"
    sh.c.sendcontrol("d")
    assert sh.prompt() == ""
