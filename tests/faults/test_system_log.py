"""A systemd service whose output goes to the journal, and that uses syslog(3), moves and is checkpointed like any other job."""

from __future__ import annotations

from collections.abc import Callable

import pytest

from tests.cluster.conftest import LabUnderTest
from tests.support.faults.helpers import kill
from tests.support.lab.helpers import GUESTS
from tests.support.lab.systemd_node import USER, Booted

pytestmark = pytest.mark.thorough

END = "/var/tmp/end"
JOB = f"/usr/bin/python3 -S {GUESTS}/logging_job.py {END}"


class Service(Booted):
    """n1 with systemd, whose unit ``job`` runs ``script``."""

    def __init__(self, own_lab: Callable[..., LabUnderTest], script: str) -> None:
        super().__init__(own_lab("--no-wait", nodes=2))
        settings = f"-p User={USER} -p SyslogIdentifier=printed -p WorkingDirectory=/home/{USER}"
        self.sh(f"systemd-run -q --unit=job {settings} --setenv=PATH=$PATH sh -c '{script}'")
        self.goes_on()
        self.job = int(self.sh(f"pgrep -of '^{JOB}'"))

    def lines(self, identifier: str) -> list[str]:
        return self.sh(f"journalctl -o cat -t {identifier}").splitlines()

    def goes_on(self, lines: int = 45) -> None:
        """By default until the job has made a new connection for syslog."""
        before = len(self.lines("logged"))
        self.lab.wait_for(lambda: len(self.lines("logged")) > before + lines, "it logs")

    def save(self) -> None:
        self.lab.wait_for(lambda: self.run("migrate", str(self.job), "--checkpoint", check=False).returncode == 0, "it is saved")

    def has_logged_all(self, printed: list[str]) -> None:
        (last,) = (int(line.split()[1]) for line in printed if line.startswith("last "))
        wanted = set(map(str, range(last + 1)))
        self.lab.wait_for(lambda: set(self.lines("logged")) >= wanted, "syslog has each number")
        assert set(printed) >= wanted

    def end(self) -> list[str]:
        self.sh(f"touch {END}")
        self.wait_for("ExecMainStatus", "7", "job")
        self.lab.wait_for(lambda: any(line.startswith("last ") for line in self.lines("printed")), "the journal has its last line")
        return self.lines("printed")


@pytest.mark.long
@pytest.mark.parametrize("loss", ["host", "cell"])
def test_it_restarts_and_logs_on(own_lab: Callable[..., LabUnderTest], loss: str) -> None:
    service = Service(own_lab, f"exec mosrun -A 1h -N n2 {JOB}")
    for _ in range(2):
        service.save()
        service.goes_on()
    service.lab.kill("n2") if loss == "host" else kill(service.lab, "n2", "mig-cell")
    service.lab.wait_for(lambda: " recover " in service.sh("mosctl events"), "it is restarted")
    service.goes_on()
    service.save()
    service.has_logged_all(printed := service.end())
    warnings = [line for line in printed if line.startswith("mosrun: ")]
    assert any("it was restarted" in line for line in warnings) and not any("socket" in line for line in warnings), warnings


def test_it_is_recovered_without_its_unit_and_prints_to_a_file(own_lab: Callable[..., LabUnderTest]) -> None:
    service = Service(own_lab, f"exec mosrun -A 1h -N n2 {JOB}")
    service.save()
    kill(service.lab, "n1", "mig.agent.main")
    service.wait_for("ActiveState", "failed", "job")
    service.goes_on()
    service.sh(f"touch {END}")
    output = service.lab.path("n1", f"/home/{USER}/mosrun-{service.job}.out")
    service.lab.wait_for(lambda: "last " in output.read_text(), "it ends")
    service.has_logged_all(service.lines("printed") + output.read_text().splitlines())


def test_a_step_of_a_script_moves_although_they_share_the_journal(own_lab: Callable[..., LabUnderTest]) -> None:
    """It keeps its connection for syslog: one that a guest opens after its return keeps it at home."""
    service = Service(own_lab, f"{JOB} once; status=$?; echo script; exit $status")
    for to in ("n2", "home", "n2"):
        service.run("migrate", str(service.job), to)
        service.goes_on(3)
    service.has_logged_all(service.end())
    service.lab.wait_for(lambda: service.lines("printed")[-1] == "script", "the script has the last line")
    assert (numbers := service.lines("printed")[:-2]) == list(map(str, range(len(numbers))))
