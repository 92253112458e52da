"""A job that is resumed without its parent goes on, and its user is told if it depends on that process."""

from __future__ import annotations

import signal
import time
from concurrent.futures import ThreadPoolExecutor

import pytest

from tests.cluster.conftest import LabUnderTest
from tests.faults.conftest import HOME, Faults, nothing_left
from tests.support.waiting import PATIENCE

pytestmark = pytest.mark.thorough

NODES = ("n1", "n2", "n3")
JOB = """
import ctypes, os, sys, time
first = os.getppid()
exec(sys.argv[2])
open(sys.argv[1], "w").write(str(os.getpid()))
while not os.path.exists(sys.argv[1] + ".end"): time.sleep(0.02)
exec(sys.argv[3])
"""
CASES = {
    "none": ("", "", ""),
    "checks": ("", "assert os.getppid() == first", "which seemed to be alive when it checked"),
    "signal": ("ctypes.CDLL(None).prctl(1, 28)", "", "and gets no signal for the exit of that process"),
}


@pytest.mark.parametrize("case", CASES)
def test_it_goes_on(lab: LabUnderTest, faults: Faults, case: str) -> None:
    before, after, warning = CASES[case]
    file = lab.path(HOME, name := f"/var/tmp/resumed-parent-{case}")
    start = 'mosrun -q -A 1h --keep 3 python3 -Sc "$0" "$@" </dev/null >/dev/null 2>&1 & wait'
    parent = lab.spawn(HOME, ["sh", "-c", start, JOB, name, before, after], 1000)
    pid = int(lab.wait_for(lambda: file.exists() and file.read_text(), "it runs"))
    lab.wait_for(lambda: lab.events(HOME, kind="checkpoint", outcome="saved", pid=pid), "it is saved")
    checkpoint = lab.ask(HOME, "save", wait=PATIENCE, pid=pid)["result"]["checkpoint"]
    lab.signal(HOME, pid, signal.SIGTERM)
    nothing_left(lab)
    lab.wait_for(lambda: not lab.alive(HOME, parent), "its parent has exited")
    file.with_suffix(".end").touch()
    with ThreadPoolExecutor(1) as pool:
        for node in NODES:
            faults.set(node, "before_tracing", "hang")
        resumed = pool.submit(lab.run, HOME, ["mosctl", "recover", checkpoint], 1000, check=True)
        lab.wait_for(lambda: any(faults.hit(node, "before_tracing") for node in NODES), "its cell is prepared")
        time.sleep(1)  # for a restore that does not wait for the tracepoints
        for node in NODES:
            faults.clear(node, "before_tracing")
        said = resumed.result().stderr
    assert f"it was resumed without its parent {parent}, {warning}" in said if warning else "parent" not in said
    nothing_left(lab)
