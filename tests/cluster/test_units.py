"""A guest stays in its unit of systemd: while it moves, away, at home again, and with checkpoints.  See booted.py."""

from __future__ import annotations

import itertools
import json
from typing import Any

import pytest

from tests.support.lab.helpers import COUNT
from tests.support.lab.systemd_node import USER, Booted
from tests.support.lab.systemd_pair import machine

__all__ = ["machine"]

AS_USER = f"setpriv --reuid {USER} --regid {USER} --init-groups"
_numbers = itertools.count()


class Job:
    """An ordinary user's program that prints lines, alone in a scope of a slice."""

    def __init__(self, machine: Booted, start: str = "", program: str = f"{COUNT} 0.05 7 never") -> None:
        self.machine, self.wait_for = machine, machine.lab.wait_for
        self.unit = f"job{next(_numbers)}.scope"
        self.group, self.file = f"/user.slice/user-1000.slice/{self.unit}", f"/home/{USER}/{self.unit}.out"
        scope = f"systemd-run -q --scope --collect --unit={self.unit} --slice=user-1000.slice {AS_USER}"
        script = f"exec {start} {program} >{self.file} 2>&1"
        self.pid = int(machine.sh(f"cd ~{USER}; setsid {scope} sh -c '{script}' </dev/null >/dev/null 2>&1 & echo $!"))
        self.goes_on()

    def lines(self) -> list[str]:
        return self.machine.sh(f"cat {self.file}", check=False).splitlines()

    def goes_on(self) -> None:
        before = len(self.lines())
        self.wait_for(lambda: len(self.lines()) > before + 1, "it goes on")

    def row(self) -> dict[str, Any]:
        """Of mosps; empty when it is no guest."""
        return next((r for r in json.loads(self.machine.sh("mosps -a --json")) if r["pid"] == self.pid), {})

    def move(self, to: str) -> None:
        self.machine.sh(f"{AS_USER} migrate {self.pid} {to}")

    def events(self, kind: str) -> list[dict[str, Any]]:
        return [e for e in map(json.loads, self.machine.sh("mosctl events --json").splitlines()) if e["kind"] == kind]

    def saved(self) -> bool:
        """Whether it has a checkpoint."""
        taken = any(e["pid"] == self.pid and e["outcome"] == "saved" for e in self.events("checkpoint"))
        return taken and any(c["pid"] == self.pid for c in json.loads(self.machine.sh("mosctl checkpoints --json")))

    def runs_in(self) -> str:
        """The cgroup of the program, which runs on the machine."""
        return self.machine.cgroup(self.machine.sh(f"pgrep -u {USER} -n -f '[c]ount.py 0.05'"))

    def is_active(self) -> None:
        self.goes_on()
        assert self.machine.show("ActiveState", self.unit) == "active"
        self.wait_for(lambda: self.machine.cgroup(self.pid) == self.group, "its deputy is in the scope")

    def is_gone(self) -> None:
        """Nothing of it runs or is left, and nothing could start it again."""
        self.wait_for(lambda: not self.row() and not self.saved(), "it has ended")
        self.machine.wait_for("ActiveState", "inactive", self.unit)
        self.wait_for(lambda: not self.machine.lab.run("n2", "pgrep -f '[c]ount.py 0.05'").stdout, "nothing runs on the host")
        left = "find /sys/fs/cgroup -name 'mig-cell-*' -o -name 'mig-home-*' -o -name 'mig-P*'; pgrep -f '[c]ount.py 0.05'"
        self.wait_for(lambda: not self.machine.sh(left, check=False), "nothing is left at home")
        assert not [e for e in self.events("recover") if e["pid"] == self.pid]


@pytest.mark.thorough
def test_a_scope_keeps_its_only_process_away_and_at_home(machine: Booted) -> None:
    job = Job(machine)
    job.move("n2")
    job.is_active()
    job.move("home")
    job.is_active()
    assert job.runs_in().startswith(f"{job.group}/")
    job.move("n2")
    job.is_active()
    machine.run("systemctl", "stop", "user-1000.slice")
    job.is_gone()


@pytest.mark.parametrize("how", ["stop", pytest.param("kill -s KILL", marks=pytest.mark.thorough)])
@pytest.mark.thorough
def test_a_job_with_checkpoints_at_home_ends_with_its_unit(machine: Booted, how: str) -> None:
    job = Job(machine, "mosrun -h -A 1")
    job.wait_for(job.saved, "it has a checkpoint")
    job.is_active()
    assert job.runs_in().startswith(f"{job.group}/")
    machine.sh(f"systemctl {how} {job.unit}")
    job.is_gone()


@pytest.mark.thorough
def test_a_frozen_unit_freezes_its_guest(machine: Booted) -> None:
    job = Job(machine)
    job.move("n2")
    job.is_active()
    machine.run("systemctl", "freeze", job.unit)
    on_host = "cat $(findmnt -rno TARGET -t cgroup2)/mig-cell-*/guest/cgroup.events"
    job.wait_for(lambda: "frozen 1" in machine.lab.run("n2", on_host).stdout, "it is frozen on its host")
    job.wait_for(lambda: "cgroup at home is frozen" in machine.sh("mosps -a 2>&1"), "mosps tells why it stands still")
    assert "cgroup at home is frozen" in machine.run("migrate", str(job.pid), "home", check=False).stderr
    machine.run("systemctl", "thaw", job.unit)
    job.goes_on()
    machine.run("systemctl", "stop", job.unit)
    job.is_gone()


COUNTS_SIGNALS = """import signal
signal.pthread_sigmask(signal.SIG_BLOCK, [signal.SIGRTMIN, signal.SIGRTMIN + 1])
while True:
    got = signal.sigtimedwait([signal.SIGRTMIN, signal.SIGRTMIN + 1], 0.05)
    print("got" if got and got.si_signo == signal.SIGRTMIN else "last" if got else "", ".", flush=True)"""


@pytest.mark.thorough
def test_a_signal_to_the_unit_reaches_a_guest_at_home_once(machine: Booted) -> None:
    """Real-time signals are queued, and so can be counted."""
    machine.lab.run("n1", ["tee", "/opt/signals.py"], input=COUNTS_SIGNALS, check=True)
    machine.sh(f"systemd-run -q --unit=signals -p User={USER} -p StandardOutput=file:/root/signals python3 /opt/signals.py")
    pid = machine.show("MainPID", "signals")
    machine.lab.wait_for(lambda: machine.sh("cat /root/signals", check=False), "it runs")
    machine.sh(f"migrate {pid} n2 && migrate {pid} home")
    machine.sh("systemctl kill -s RTMIN signals; systemctl kill --kill-whom=main -s RTMIN+1 signals")
    machine.lab.wait_for(lambda: "last" in machine.sh("cat /root/signals"), "a signal for the main process alone is passed on")
    assert machine.sh("cat /root/signals").count("got") == 1
    machine.run("systemctl", "stop", "signals")
    assert machine.show("Result", "signals") == "success"


FAMILY = """import os, signal
signal.pthread_sigmask(signal.SIG_BLOCK, wanted := [signal.SIGRTMIN, signal.SIGRTMIN + 1])
os.fork()
os.fork()
while True:
    os.write(1, b"got " if signal.sigwait(wanted) == signal.SIGRTMIN else b"last ")"""


@pytest.mark.thorough
def test_a_signal_to_the_unit_reaches_each_child_once(machine: Booted) -> None:
    machine.lab.run("n1", ["tee", "/opt/family.py"], input=FAMILY, check=True)
    machine.sh(f"systemd-run -q --unit=family -p User={USER} -p StandardOutput=append:/root/family python3 /opt/family.py")
    pid = machine.show("MainPID", "family")
    machine.lab.wait_for(lambda: machine.sh("pgrep -cf '[/]opt/family.py'") == "4", "it has forked")
    pids = machine.sh("pgrep -f '[/]opt/family.py' | xargs")
    for number, to in enumerate(("n2", "home"), 1):
        machine.sh(f"migrate {pid} {to}")
        machine.lab.wait_for(lambda: machine.sh(f"cd /proc; for p in {pids}; do readlink $p/exe; done", check=False).count("deputy") == 4)
        machine.sh(f"systemctl kill -s RTMIN family; kill -RTMIN+1 {pids}")
        machine.lab.wait_for(lambda n=number: machine.sh("cat /root/family").count("last") == 4 * n, "each has got the second signal")
        assert machine.sh("cat /root/family").count("got") == 4 * number
    machine.sh(f"migrate {pid} n2")
    assert machine.sh("cat /root/family").count("got") == 8, "a move delivers what was held back"
    machine.run("systemctl", "stop", "family")
    assert machine.show("Result", "family") == "success"


def kill_agent(job: Job) -> None:
    """Its deputy and guest end with it, and omdiscd restarts the job."""
    job.wait_for(job.saved, "it has a checkpoint")
    before = len(job.events("recover"))
    job.machine.sh(f"kill -KILL $(pgrep -f '[m]ig.agent.main --pid {job.pid}( |$)')")
    stored = job.wait_for(lambda: [e for e in job.events("recover")[before:] if e["outcome"] == "stored"], "it is restarted")
    job.pid = stored[0]["pid"]
    job.goes_on()


@pytest.mark.long
def test_a_job_that_omdiscd_restarts_returns_to_its_unit_or_its_users_slice(machine: Booted) -> None:
    job = Job(machine, "mosrun -h -A 1")
    other = machine.sh(f"setsid sleep 1000 </dev/null >/dev/null 2>&1 & echo $! | tee /sys/fs/cgroup{job.group}/cgroup.procs")
    kill_agent(job)
    job.is_active()
    machine.run("systemctl", "stop", job.unit)
    job.wait_for(lambda: not machine.sh(f"mosctl checkpoints --json | grep pid; ps -o pid= -p {other}", check=False), "it has ended")
    job = Job(machine, "mosrun -h -A 1")
    kill_agent(job)
    users = f"user-{machine.sh(f'id -u {USER}')}.slice"
    assert machine.cgroup(job.pid).startswith(f"/user.slice/{users}/run-")
    machine.run("systemctl", "stop", users)
    job.wait_for(lambda: not machine.sh("mosctl checkpoints --json | grep pid", check=False), "it has ended")
