"""A job's monotonic and boot clocks keep pace with wall time, and its sleeps end, whatever the uptimes of the nodes are."""

from __future__ import annotations

import itertools
import subprocess
import time
from collections.abc import Callable
from pathlib import Path

import pytest

from mig.checkpoints.lease import LEASE_S
from tests.cluster.conftest import LabUnderTest
from tests.faults.conftest import HOME, nothing_left
from tests.support.faults.checkpointed_job import restart_home
from tests.support.waiting import PATIENCE

pytestmark = pytest.mark.thorough

TICKS = """
import os, sys, time
while not os.path.exists(sys.argv[1] + ".end"):
    with open(sys.argv[1], "a") as f:
        print(time.time(), time.monotonic(), time.clock_gettime(time.CLOCK_BOOTTIME), file=f)
    time.sleep(0.1)  # until a deadline of the monotonic clock
"""
HOUR = 3600
"""Much less than the uptimes of the nodes differ, and much more than a test takes."""


class Ticking:
    """A job with checkpoints that logs its clocks."""

    def __init__(self, lab: LabUnderTest, name: str, *options: str) -> None:
        self.lab, self.file = lab, f"/var/tmp/{name}"
        lab.admit_as_real(True)
        command = ["mosrun", "-q", "-A", "1h", *options, "python3", "-S", "-c", TICKS, self.file]
        self.pid = lab.spawn(HOME, ["sh", "-c", 'exec "$@" >/dev/null 2>&1', "-", *command], uid=1000, cwd="/var/tmp")
        lab.wait_for(lambda: lab.events(HOME, kind="checkpoint", outcome="saved", pid=self.pid) and self.ticks(), "it runs")
        lab.ask(HOME, "save", wait=PATIENCE, pid=self.pid)

    def ticks(self) -> list[list[float]]:
        file = self.lab.path(HOME, self.file)
        return [[float(x) for x in line.split()] for line in file.read_text().split("\n")[:-1]] if file.exists() else []

    def wakes(self) -> None:
        since = time.time()
        self.lab.wait_for(lambda: sum(wall > since for wall, *_ in self.ticks()) > 2, "it wakes from its sleeps")

    def end(self) -> None:
        self.lab.path(HOME, f"{self.file}.end").touch()
        self.lab.wait_for(lambda: self.lab.events(HOME, kind="end", status=0), "it ends")
        for before, after in itertools.pairwise(self.ticks()):
            assert all(0 < b - a < HOUR for a, b in zip(before[1:], after[1:], strict=True)), (before, after)


def test_home_restarts_with_a_smaller_uptime(own_lab: Callable[..., LabUnderTest]) -> None:
    lab = own_lab("--set", "auto=none", nodes=2)
    job = Ticking(lab, "restarted", "-N", "n2")
    restart_home(lab)
    job.wakes()
    (row,) = lab.wait_for(lambda: [g for g in lab.guests(HOME) if g["state"] == "running"], "it is resumed")
    lab.ask(HOME, "migrate", wait=PATIENCE, pid=row["pid"], to="n2" if row["where"] == HOME else HOME)
    job.wakes()
    job.end()


def test_home_is_suspended_for_longer_than_a_lease(own_lab: Callable[..., LabUnderTest], monkeypatch: pytest.MonkeyPatch) -> None:
    lab = own_lab("--set", "auto=none")
    source = Path(__file__).parents[1] / "support" / "faults" / "suspended.c"
    subprocess.run(["gcc", "-shared", "-fPIC", "-o", lab.path(HOME, "/var/tmp/suspended.so"), source], check=True)
    with monkeypatch.context() as m:
        m.setenv("LD_PRELOAD", "/var/tmp/suspended.so")
        lab.restart_daemon(HOME)
    job = Ticking(lab, "suspended", "-N", "n2")
    home = lab.lab.node_cgroup(lab.lab.node(HOME))
    home.begin_to_freeze()
    try:
        began = time.monotonic()
        lab.wait_for(lambda: [g for g in lab.guests("n2") if "its home n1 is silent" in g["stands"]], "the host shows that it stands")
        lab.wait_for(lambda: time.monotonic() - began > LEASE_S + 2, "the suspend outlasts any lease")
        with lab.path(HOME, "/run/suspended").open("w") as f:
            f.truncate(int((time.monotonic() - began) * 1000))
    finally:
        home.thaw()
    job.wakes()
    lab.wait_for(lambda: [g["stands"] for g in lab.guests(HOME)] == [""], "it is shown as running")
    lab.wait_for(lambda: lab.run(HOME, ["migrate", str(job.pid), "n3"]).returncode == 0, "it moves on")
    job.wakes()
    job.end()
    nothing_left(lab)
