"""What a job's user sees when it ends or stands still."""

from __future__ import annotations

import os

import pytest

from tests.cluster.conftest import LabUnderTest
from tests.faults.conftest import HOME, nothing_left
from tests.support.faults.checkpointed_job import restart_home
from tests.support.waiting import PATIENCE

FILLS = """
import fcntl, os
os.write(1, bytes(fcntl.fcntl(1, fcntl.F_GETPIPE_SZ) + 5000))
"""


def stands(lab: LabUnderTest, why: str) -> list[int]:
    return [g["pid"] for g in lab.guests(HOME) if why in g["stands"]]


@pytest.mark.parametrize("interrupted", [False, pytest.param(True, marks=pytest.mark.thorough)])
@pytest.mark.thorough
def test_the_last_output_waits_for_a_slow_reader(lab: LabUnderTest, interrupted: bool) -> None:
    lab.admit_as_real(True)
    go = f"/var/tmp/read-{interrupted}"
    script = f'mosrun -q -N n2 python3 -S -c "$0" | {{ until [ -e {go} ]; do sleep 0.1; done; wc -c; }}; echo "status ${{PIPESTATUS[0]}}"'
    shell = lab.spawn(HOME, ["bash", "-c", script, FILLS], uid=1000)
    (pid,) = lab.wait_for(lambda: stands(lab, "waits until its last output is read"), "it waits for its reader")
    if interrupted:
        lab.signal(HOME, pid, 15)
        lab.wait_for(lambda: not lab.alive(HOME, pid), "the signal ends it")
    lab.path(HOME, go).touch()
    lab.wait_for(lambda: not lab.alive(HOME, shell), "the pipeline ends")
    count, status = [line for line in lab.output(HOME, shell).splitlines() if line.isdigit() or line.startswith("status")]
    assert (int(count), status) == ((65536, "status 143") if interrupted else (65536 + 5000, "status 0"))
    nothing_left(lab)


RANDOM = """
import os, sys, time
def await_file(name):
    while not os.path.exists(sys.argv[1] + name):
        time.sleep(0.05)
os.write(1, b"begun\\n")
await_file(".saved")
os.write(1, os.urandom(16).hex().encode() + b"\\n")
await_file(".end")
"""


@pytest.mark.thorough
def test_output_from_two_runs_is_no_success(lab: LabUnderTest) -> None:
    lab.admit_as_real(True)
    script = '{ mosrun -q -A 1h -N n2 python3 -S -c "$0" /var/tmp/two | cat; echo "status ${PIPESTATUS[0]}"; } 2>&1 | cat'
    shell = lab.spawn(HOME, ["bash", "-c", script, RANDOM], uid=1000)
    lab.wait_for(lambda: "begun" in lab.output(HOME, shell), "it runs")
    (pid,) = [g["pid"] for g in lab.guests(HOME)]
    lab.wait_for(lambda: lab.events(HOME, kind="checkpoint", outcome="saved", pid=pid), "it has its first checkpoint")
    lab.ask(HOME, "save", wait=PATIENCE, pid=pid)
    seen = lab.output(HOME, shell)
    lab.path(HOME, "/var/tmp/two.saved").touch()
    lab.wait_for(lambda: lab.output(HOME, shell) != seen, "it has written")
    lab.kill("n2")
    lab.wait_for(lambda: lab.events(HOME, kind="differs", pid=pid), "it is restarted, and writes something else")
    lab.path(HOME, "/var/tmp/two.end").touch()
    lab.wait_for(lambda: "status " in (said := lab.output(HOME, shell)) and "comes from two runs" in said, "it ends with a warning")
    assert f"status {os.EX_IOERR}" in lab.output(HOME, shell)


@pytest.mark.long
def test_a_job_whose_pipe_was_cut_by_a_restart_is_shown_as_waiting(lab: LabUnderTest) -> None:
    lab.admit_as_real(True)
    lab.spawn(HOME, "(echo one; sleep 1000) | mosrun -q -A 5s cat >/dev/null 2>&1", uid=1000, cwd="/var/tmp")
    lab.wait_for(lambda: lab.events(HOME, kind="checkpoint", outcome="saved", comm="cat"), "it is saved")
    restart_home(lab)
    (pid,) = lab.wait_for(lambda: stands(lab, "it waits for input"), "mosps says why it stands")
    lab.signal(HOME, pid, 9)
    nothing_left(lab)
