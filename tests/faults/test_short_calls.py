"""A call that a move has cut short, and could not complete, is reported on the job's standard error."""

from __future__ import annotations

import os
import signal

import pytest

from tests.cluster.conftest import LabUnderTest
from tests.faults.conftest import HOME
from tests.support.faults.script_job import Script

pytestmark = pytest.mark.thorough

JOB = """
import os, socket, time
a, b = socket.socketpair()
b.send(b"half")
print("up", flush=True)
got = a.recv(8, socket.MSG_WAITALL)
print("short", flush=True)
while not os.path.exists(f"/tmp/short-{os.getpid()}"):
    time.sleep(0.05)
"""


@pytest.mark.parametrize(("start", "status"), [("", 0), ("mosrun -q -N n2", os.EX_IOERR)])
def test_a_receive_that_stays_short_is_reported(lab: LabUnderTest, start: str, status: int) -> None:
    lab.admit_as_real(True)
    script = f'{start} python3 -Sc "$0" & echo "pid $!"; wait $!; echo "status $?"'
    shell = lab.spawn(HOME, ["sh", "-c", f"{{ {script}; }} 2>&1 | cat", JOB], 1000)
    lab.wait_for(lambda: {"pid", "up"} <= set(lab.output(HOME, shell).split()), "it runs")
    pid = lab.output(HOME, shell).partition("pid ")[2].split()[0]
    failed = lab.run(HOME, ["migrate", pid, "n3"], 1000)
    assert failed.returncode == 4 and "returned 4 of 8 bytes" in failed.stderr
    if not start:
        lab.wait_for(lambda: "returned 4 of 8 bytes" in lab.output(HOME, shell), "its user is told at once")
    lab.path(HOME, f"/tmp/short-{pid}").touch()
    lab.wait_for(lambda: "status" in lab.output(HOME, shell), "it exits")
    assert f"status {status}" in lab.output(HOME, shell) and "returned 4 of 8 bytes" in lab.output(HOME, shell)
    lab.path(HOME, f"/tmp/short-{pid}").unlink()


def test_a_doubt_from_before_a_checkpoint_survives_a_recovery(lab: LabUnderTest) -> None:
    text = f"python3 -Sc '{JOB.partition('print')[0]}os.mknod(\"up\"); a.recv(8, socket.MSG_WAITALL)'; step one; touch result done\n"
    job = Script(lab, "doubted", "step start; " + text, "-N", "n2", "--keep", "1")
    job.at("start")
    job.save()
    job.go("start")
    lab.wait_for(lab.path(HOME, f"{job.directory}/up").exists, "it is about to receive")
    lab.wait_for(lambda: lab.run(HOME, ["migrate", str(job.pid), "--checkpoint"]).returncode, "a checkpoint cuts the receive short")
    job.at("one")
    job.save()
    lab.signal(HOME, job.pid, signal.SIGKILL)
    lab.wait_for(lambda: not lab.guests(HOME) and not lab.guests("n2"), "it has ended")
    job.go("one")
    recovered = job.recover()
    assert recovered.returncode == os.EX_IOERR, recovered
    assert "returned 4 of 8 bytes" in recovered.stderr
