"""An orderly shutdown of a host that systemd has booted: see booted.py."""

from __future__ import annotations

import json
from collections.abc import Callable
from typing import Any

import pytest

from tests.cluster.conftest import LabUnderTest
from tests.support.lab.helpers import COUNT, PYTHON, numbers, where
from tests.support.lab.systemd_node import USER, Booted

# As networkd and NetworkManager do, it takes the address away once network.target has stopped.
NETWORK = """systemd-run -q --unit=network-manager -p Type=oneshot -p RemainAfterExit=yes -p Before=network.target -p Wants=network.target \
-p 'ExecStop=ip address flush dev eth0' true"""
UNMOVABLE = """import os, socket, time
while not os.path.exists("/tmp/open"): time.sleep(0.05)
obstacle = socket.socket(socket.AF_NETLINK, socket.SOCK_RAW)
print("opened", flush=True)
time.sleep(1000)"""


def booted(own_lab: Callable[..., LabUnderTest]) -> tuple[Any, Booted]:
    lab = own_lab("--no-wait", nodes=2)
    machine = Booted(lab)
    machine.sh(NETWORK)
    return lab, machine


def guest(lab: Any, command: str | list[str], started: Callable[[int], object]) -> int:
    """A process of an ordinary user of n2, moved to the machine."""
    pid: int = lab.spawn("n2", command, 1000)
    lab.wait_for(lambda: started(pid), "it runs")
    lab.run("n2", ["migrate", str(pid), "n1"], 1000, check=True)
    return pid


def shut_down(lab: Any, machine: Booted) -> None:
    machine.run("systemctl", "exit", check=False)
    lab.wait_for(lambda: not lab.alive("n1", machine.pid), "systemd has ended")


def counted(lab: Any, pid: int) -> int:
    return numbers(lab.output("n2", pid).partition("\n")[2].rpartition("\n")[0] + "\n") if "\n1\n" in lab.output("n2", pid) else 0


@pytest.mark.thorough
def test_guests_leave_before_the_network_goes_but_not_when_only_omdiscd_restarts(own_lab: Callable[..., LabUnderTest]) -> None:
    lab, machine = booted(own_lab)
    pid = guest(lab, f"exec {COUNT} 0.05 7 /tmp/end", lambda pid: counted(lab, pid))
    machine.run("systemctl", "restart", "omdiscd")
    assert where(lab, pid, "n2") == "n1"
    lab.wait_for(lambda: machine.peers() == {"n1", "n2"}, "it sees the other node")
    shut_down(lab, machine)
    lab.wait_for(lambda: where(lab, pid, "n2") == "n2", "it is at home")
    assert "n1 is to be empty: it is shutting down" in lab.events("n2", kind="move", pid=pid, outcome="arrived")[-1]["reason"]
    before = counted(lab, pid)
    lab.wait_for(lambda: counted(lab, pid) > before, "it goes on")
    lab.run("n2", "touch /tmp/end")
    (end,) = lab.wait_for(lambda: lab.events("n2", kind="end", pid=pid), "it has ended")
    assert end["status"] == 7 << 8


@pytest.mark.long
def test_a_guest_that_cannot_move_is_reported_at_home_with_the_reason(own_lab: Callable[..., LabUnderTest]) -> None:
    lab, machine = booted(own_lab)
    pid = guest(lab, [*PYTHON.split(), "-c", f"print('up', flush=True)\n{UNMOVABLE}"], lambda pid: lab.output("n2", pid))
    lab.run("n2", "touch /tmp/open")
    lab.wait_for(lambda: "opened" in lab.output("n2", pid), "it has a socket that cannot move")
    shut_down(lab, machine)
    (lost,) = lab.wait_for(lambda: lab.events("n2", kind="lost", pid=pid), "home knows")
    assert "n1 was shut down, and it could not leave" in lost["reason"] and "netlink" in lost["reason"]
    lab.wait_for(lambda: not lab.alive("n2", pid), "its deputy has ended")


@pytest.mark.thorough
def test_a_job_with_checkpoints_at_home_outlives_the_shutdown_that_signals_it(own_lab: Callable[..., LabUnderTest]) -> None:
    lab, machine = booted(own_lab)
    machine.sh(f"systemd-run -q --unit=job -p User={USER} -p StandardOutput=null $(command -v mosrun) -h -A 1 {COUNT} 0.05 7 /never")
    lab.wait_for(lambda: " saved" in machine.sh("mosctl events"), "it has a checkpoint")
    shut_down(lab, machine)
    lab.kill("n1")
    lab.start("n1")
    lab.wait_for(lambda: lab.events("n1", kind="recover", outcome="stored"), "it goes on after the boot")


@pytest.mark.thorough
def test_guests_leave_before_a_suspend_and_may_return_after_it(own_lab: Callable[..., LabUnderTest]) -> None:
    """A service stands in for systemd-suspend.service, and is tied to sleep.target as that is."""
    lab, machine = booted(own_lab)
    machine.sh("omdiscd --print-sleep-unit > /etc/systemd/system/omdiscd-sleep.service && systemctl -q enable omdiscd-sleep")
    pid = guest(lab, f"exec {COUNT} 0.05 7 /tmp/end", lambda pid: counted(lab, pid))
    asleep = "systemd-run -q --wait -P -p Requires=sleep.target -p After=sleep.target $(command -v mosctl) pool --json"
    pool = json.loads(machine.sh(asleep))
    assert not pool["accepting"] and not pool["guests"]
    lab.wait_for(lambda: where(lab, pid, "n2") == "n2", "it is at home")
    lab.wait_for(lambda: machine.pool().get("accepting"), "it accepts guests again")
