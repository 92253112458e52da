"""Jobs keep the private /tmp that systemd and Slurm give them. HTCondor's case is in test_condor.py."""

from __future__ import annotations

from pathlib import Path
from typing import Any

import pytest

from tests.support.lab.private_tmp import JOB, check_route
from tests.support.lab.slurm import PLAIN, Slurm
from tests.support.lab.systemd_node import USER, Booted
from tests.support.lab.systemd_pair import machine

__all__ = ["machine"]
pytestmark = pytest.mark.long
UNITS = {
    "plain": f"User={USER}",
    "root": "",
    "inaccessible": f"User={USER} ProtectSystem=full InaccessiblePaths=/etc/hostname",
    "hardened": f"User={USER} ProtectSystem=strict ProtectHome=yes NoNewPrivileges=yes ReadWritePaths=/srv/hardened PrivateDevices=yes",
}
"""The settings of each service besides ``PrivateTmp``."""


@pytest.fixture
def slurm(own_lab: Any, tmp_path: Path) -> Slurm:
    lab = own_lab("--set", "auto=none")
    container = "JobContainerType=job_container/tmpfs\nPrologFlags=Contain\n"
    return Slurm(lab, tmp_path / "shared", PLAIN + container, {"job_container.conf": "AutoBasePath=true\nBasePath=/var/spool/jobs\n"})


def test_mosbatch_does_not_stop_a_job_that_could_not_resume(slurm: Slurm) -> None:
    job = slurm.submit("exec mosbatch run -A 5s saved sh -c 'until [ -e stop ]; do sleep 0.5; done'", "-w", "n2", "--requeue")
    slurm.lab.wait_for(lambda: " saved " in slurm.lab.run("n2", "mosctl events").stdout, "its checkpoint")
    slurm.admin(f"scancel --batch --signal=USR1 {job}")
    slurm.lab.wait_for(lambda: "runs in a mount namespace of its own" in slurm.text(f"slurm-{job}.out"), "the refusal")
    (slurm.shared / "stop").touch()
    slurm.wait_for(job, "COMPLETED")


def test_a_job_in_slurms_job_container_moves(slurm: Slurm) -> None:
    lab = slurm.lab
    lab.path("n2", "/tmp/hidden").touch()
    job = slurm.submit(JOB, "-w", "n2")
    check_route(lab, slurm.shared, lambda argv: lab.run("n2", argv, check=True), ("n1", "home", "n3"))
    slurm.wait_for(job, "FAILED")
    assert (slurm.field(job, "ExitCode"), slurm.text(f"slurm-{job}.out")) == ("37:0", "done\n")
    lab.wait_for(lambda: not lab.path("n2", f"/var/spool/jobs/{job}").exists(), "Slurm removes the job's directory")


@pytest.mark.parametrize("unit", UNITS)
def test_a_service_with_private_tmp_moves(machine: Booted, unit: str) -> None:
    machine.sh(f"install -d -o {USER} /srv/{unit}; touch /tmp/hidden")
    (directory := machine.lab.path("n1", f"/srv/{unit}")).joinpath("script").write_text(JOB)
    settings: tuple[str, ...] = ("PrivateTmp=yes", f"SyslogIdentifier={unit}", f"WorkingDirectory=/srv/{unit}", *UNITS[unit].split())
    has_log = unit != "plain"
    settings += (f"StandardOutput=append:/var/log/{unit}",) * has_log
    machine.run("systemd-run", "-q", f"--unit={unit}", *(f"--property={s}" for s in settings), "sh", "script")
    check_route(machine.lab, directory, lambda argv: machine.run(*argv), ("n2", "home", "n2"))
    machine.wait_for("ExecMainStatus", "37", unit)
    output = f"cat /var/log/{unit}" if has_log else f"journalctl -o cat -t {unit}"
    machine.lab.wait_for(lambda: machine.sh(output) == "done", "its output")
    machine.lab.wait_for(lambda: not machine.sh(f"find /tmp -name 'systemd-private-*-{unit}.*'"), "systemd removes its directory")


def test_a_service_with_a_masked_proc_is_refused_for_that_reason_alone(machine: Booted) -> None:
    """Its short-lived children look like other holders of its connection to the journal."""
    settings = (f"User={USER}", "ProtectKernelTunables=yes", "Type=exec")
    machine.run("systemd-run", "-q", "--unit=masked", *(f"--property={s}" for s in settings), "sh", "-c", "while sleep 0.02; do :; done")
    for _ in range(5):
        done = machine.run("migrate", machine.show("MainPID", "masked"), "n2", check=False)
        (reason,) = [line for line in done.stderr.splitlines() if line.startswith("  - ")]
        assert (done.returncode, "is in a sandbox that has a mount over /proc/" in reason) == (3, True)
    machine.run("systemctl", "stop", "masked")
