"""A job that is stopped and continued around its first move stays stopped only until then."""

from __future__ import annotations

import time
from concurrent.futures import ThreadPoolExecutor

import pytest

from tests.faults.conftest import Faults
from tests.support.lab.helpers import wait_text
from tests.support.waiting import first

USER = 1000
PARENT = """
import pathlib, subprocess, sys
job = subprocess.Popen(["sh", "-c", 'cat; echo "$?"; exit 37'], stdin=subprocess.PIPE, stdout=subprocess.DEVNULL, process_group=0)
while not pathlib.Path(f"/proc/{job.pid}/task/{job.pid}/children").read_text():
    pass
pathlib.Path(sys.argv[1] + ".pid").write_text(str(job.pid))
subprocess.run(["sh", "-c", 'until [ -e "$0.go" ]; do sleep 0.1; done', sys.argv[1]])
job.communicate()
pathlib.Path(sys.argv[1] + ".status").write_text(str(job.returncode))
"""
POINTS = {"after_freeze": "n1", "at_barrier": "n2", "before_running": "n2"}
CASES = [
    (stop, *times)
    for times in (
        ("start", "at_barrier"), ("start", "before_running"), ("start", "end"), ("after_freeze", "at_barrier"),
        ("after_freeze", "before_running"), ("after_freeze", "end"), ("at_barrier", "end"),
    )
    for stop in ("TSTP", "STOP")
]  # fmt: skip


@pytest.mark.parametrize("case", first(1, CASES), ids="-".join)
def test_the_job_runs_on_after_its_sigcont(lab, case):
    stop, stop_at, continue_at = case
    name, faults = f"/var/tmp/stopped-{time.time_ns()}", Faults(lab)
    lab.spawn("n1", ["python3", "-c", PARENT, name], USER)
    pid = wait_text(lab, f"{name}.pid")

    def reach(point):
        if sig := {stop_at: stop, continue_at: "CONT"}.get(point):
            lab.run("n1", f"kill -{sig} -- -{pid}", USER, check=True)

    reach("start")
    for point, node in POINTS.items():
        faults.set(node, point, "hang")
    with ThreadPoolExecutor() as pool:
        move = pool.submit(lab.run, "n1", ["migrate", pid, "n2"], check=True)
        for point, node in POINTS.items():
            faults.wait(node, point)
            reach(point)
            faults.clear(node, point)
        move.result()
    if continue_at == "end":
        lab.wait_for(lambda: [g["state"] for g in lab.guests("n1") if g["pid"] == int(pid)] == ["stopped"], "the guest is stopped")
    reach("end")
    lab.path("n1", f"{name}.go").touch()
    assert wait_text(lab, f"{name}.status") == "37"
