"""The pool beside Debian 13's HTCondor, configured as docs/htcondor.md says. n2 has all of HTCondor's roles."""

from __future__ import annotations

import sys
from pathlib import Path
from typing import Any

import pytest

from tests.support.lab.helpers import COUNT, migrate, numbers, where
from tests.support.lab.private_tmp import JOB, check_route
from tests.support.lab.shared_directory import SHARED, share
from tests.support.lab.slurm import PAGE, documented

pytestmark = pytest.mark.long
RELEASE = Path(sys.prefix, "condor", "usr")
MANUAL = PAGE.with_name("htcondor.md")
CONFIGURATION = f"""
RELEASE_DIR = {RELEASE}
LIBEXEC = {RELEASE}/libexec/condor
LOCAL_DIR = /var/lib/condor
CONDOR_HOST = n2
CONDOR_IDS = 2002.2002
DAEMON_LIST = MASTER COLLECTOR NEGOTIATOR SCHEDD STARTD
use SECURITY : HOST_BASED
ALLOW_WRITE = $(IP_ADDRESS)
ALLOW_ADMINISTRATOR = $(IP_ADDRESS)
UID_DOMAIN = lab
TRUST_UID_DOMAIN = true
RUNBENCHMARKS = false
NEGOTIATOR_INTERVAL = 2
NEGOTIATOR_CYCLE_DELAY = 1
BASE_CGROUP =
"""
INSTALL = f"""set -e
ln -sf {sys.prefix}/bin/mosbatch {sys.prefix}/bin/mosctl /usr/bin/
getent passwd 1000 >/dev/null || useradd -u 1000 -M user
getent passwd 2002 >/dev/null || useradd -u 2002 -M condor
mkdir -p /etc/condor
for d in log spool execute lock run; do install -d -o 2002 -g 2002 /var/lib/condor/$d; done
"""
TREE = """sh -c 'while :; do echo step >>log; sleep 0.05; done; : job-child' &
echo $$ >root-pid
until [ -e stop ]; do sleep 0.05; done; kill $!; echo done; exit 37"""


class Condor:
    """A running HTCondor. ``shared`` is the machine's path of the directory in which jobs start."""

    def __init__(self, lab: Any, directory: Path) -> None:
        assert RELEASE.is_dir(), "run: sh tools/omdev/setup/bootstrap.sh test soak"
        self.lab, self.shared = lab, share(lab, directory)
        lab.run("n2", INSTALL, check=True)
        lab.path("n2", "/etc/condor/condor_config").write_text(CONFIGURATION + documented("STARTER_JOB_HOOK", MANUAL))
        lab.path("n2", "/etc/sudoers.d/mosbatch").write_text(documented("Cmnd_Alias", MANUAL))
        lab.spawn("n2", [f"{RELEASE}/sbin/condor_master", "-f"], 0)
        lab.wait_for(lambda: "slot" in self.run("status -af Name").stdout and not self.run("q").returncode, "HTCondor's daemons")

    def run(self, command: str, **more: Any) -> Any:
        """Run ``condor_COMMAND`` as user 1000."""
        return self.lab.run("n2", f"{RELEASE}/bin/condor_{command}", 1000, cwd=SHARED, **more)

    def submit(self, script: str) -> None:
        """Submit a shell script as job 1."""
        (self.shared / "script").write_text(script)
        job = "executable=/bin/sh\narguments=script\ntransfer_executable=false\nshould_transfer_files=no\noutput=out\nerror=err\n"
        self.run("submit", input=f"{job}queue\n", check=True)

    def submit_and_move(self) -> None:
        self.submit(TREE)
        migrate(self.lab, int(self.lab.wait_for(lambda: self.text("root-pid"), "the job's start")), "n1", node="n2")
        self.wait_for_progress()

    def text(self, name: str) -> str:
        return (self.shared / name).read_text() if (self.shared / name).exists() else ""

    def wait_for_progress(self) -> None:
        before = len(self.text("log"))
        self.lab.wait_for(lambda: len(self.text("log")) > before + 10, "the job's progress")

    def states(self) -> list[str]:
        """Return the states of the job's two shells on n1."""
        rows = [line.split(None, 1) for line in self.lab.run("n1", "ps -u 1000 -o state=,args=").stdout.splitlines()]
        return [state for state, command in rows if "job-child" in command or command.endswith(" script")]

    def wait_until_open(self) -> None:
        self.lab.wait_for(lambda: not self.lab.ask("n2", "pool")["pool"]["why_not"], "n2 accepts guests after the job")


@pytest.fixture
def condor(own_lab: Any, tmp_path: Path) -> Condor:
    return Condor(own_lab("--set", "auto=none", nodes=2), tmp_path / "shared")


def test_an_idle_node_works_for_the_pool_and_gives_way(condor: Condor) -> None:
    lab = condor.lab
    guest = lab.spawn("n1", f"exec {COUNT} 0.05 0 /tmp/stop")
    lab.wait_for(lambda: lab.output("n1", guest), "the guest's output")
    migrate(lab, guest, "n2")
    condor.submit("until /usr/bin/mosctl pool | grep -q '0 guests run here'; do /bin/sleep 0.1; done; /usr/bin/mosctl pool")
    lab.wait_for(lambda: "run here" in condor.text("out"), "the job's output")
    assert "reserved for condor" in condor.text("out") and "0 guests run here" in condor.text("out")
    condor.wait_until_open()
    lab.wait_for(lambda: where(lab, guest) == "n1", "the guest is at home")
    lab.path("n1", "/tmp/stop").touch()
    lab.wait_for(lambda: not lab.alive("n1", guest), "the guest's exit")
    assert numbers(lab.output("n1", guest).partition("\n")[2])


def test_suspend_continue_and_the_exit_status_reach_a_moved_job(condor: Condor) -> None:
    condor.submit_and_move()
    condor.run("suspend 1", check=True)
    condor.lab.wait_for(lambda: (now := condor.states()) and set(now) <= {"T", "D"}, "all its processes are stopped")
    condor.run("continue 1", check=True)
    condor.wait_for_progress()
    (condor.shared / "stop").touch()
    assert condor.lab.wait_for(lambda: condor.run("history 1 -af ExitCode").stdout.strip(), "the job's record") == "37"
    assert condor.text("out") == "done\n"


def test_removal_reaches_every_process_of_a_moved_job(condor: Condor) -> None:
    """The script exits first, so HTCondor must find the orphan by its environment."""
    condor.submit_and_move()
    assert condor.states()
    condor.run("rm 1", check=True)
    condor.lab.wait_for(lambda: not condor.states(), "nothing is left on the host")
    condor.wait_until_open()


def test_a_job_keeps_its_private_tmp(condor: Condor) -> None:
    condor.lab.path("n2", "/tmp/hidden").touch()
    condor.submit(JOB)
    check_route(condor.lab, condor.shared, lambda argv: condor.lab.run("n2", argv, check=True), ("n1", "home", "n1"))
    assert condor.lab.wait_for(lambda: condor.run("history 1 -af ExitCode").stdout.strip(), "the job's record") == "37"
    assert condor.text("out") == "done\n"
