"""A guest and a job on a node that runs systemd."""

from __future__ import annotations

import re
from collections.abc import Iterator

import pytest

from tests.cluster.conftest import LabUnderTest, make_name
from tests.support.lab.helpers import COUNT
from tests.support.lab.systemd_node import Booted


@pytest.fixture(scope="module")
def machine() -> Iterator[Booted]:
    lab = LabUnderTest(make_name(), "--no-wait", nodes=2)
    try:
        yield Booted(lab)
    finally:
        lab.down()


def counted(text: str) -> int:
    """The last number of count.py, whose output must have no gap."""
    numbers = [int(x) for x in re.findall(r"(?m)^\d+$", text)]
    assert numbers == list(range(len(numbers)))
    return len(numbers)


class Pair:
    """A guest of n2's on the machine, and a job of the machine's own, a service, on n2."""

    def __init__(self, machine: Booted) -> None:
        self.machine, self.lab = machine, machine.lab
        self.guest = self.lab.spawn("n2", f"rm -f /tmp/end; exec {COUNT} 0.1 7 /tmp/end")
        machine.sh(f"rm -f /root/end /root/job; systemd-run -q --unit=job -p StandardOutput=file:/root/job {COUNT} 0.1 7 /root/end")
        self.job = int(machine.show("MainPID", "job"))
        self.lab.wait_for(lambda: all(n > 1 for n in self.progress()), what="both run")
        self.lab.run("n2", ["migrate", str(self.guest), "n1"], check=True)
        machine.run("migrate", str(self.job), "n2")

    def progress(self) -> tuple[int, int]:
        """How far they are."""
        return counted(self.lab.output("n2", self.guest)), counted(self.machine.sh("cat /root/job 2>/dev/null", check=False))

    def go_on(self) -> None:
        """Wait until both have gone on; they are where they were."""
        before = self.progress()
        self.lab.wait_for(lambda: all(a > b + 2 for a, b in zip(self.progress(), before, strict=True)), "both go on")
        assert self.machine.show("MainPID", "job") == str(self.job)
        rows = self.machine.sh("mosps -a")
        assert re.search(rf"(?m)^ *{self.job} +root +n1 +n2 ", rows) and re.search(rf"(?m)^ *{self.guest} +root +n2 +n1 ", rows), rows

    def end(self) -> None:
        """Both end with their own status, the job as systemd sees it."""
        self.machine.sh("touch /root/end")
        self.machine.wait_for("ExecMainStatus", "7", "job")
        self.lab.run("n2", "touch /tmp/end")
        self.lab.wait_for(lambda: not self.lab.alive("n2", self.guest), what="the guest has ended")
        self.machine.run("systemctl", "reset-failed", "job")
