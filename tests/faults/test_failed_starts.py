"""Whatever fails during a start by exec, the program runs at most once, and its parent learns if it has not run to its end."""

from __future__ import annotations

import signal
from typing import Any

import pytest

from tests.faults.conftest import HOME, Faults, left, nothing_left
from tests.support.faults.helpers import kill
from tests.support.lab.helpers import file_text, wait_text
from tests.support.waiting import first

AT = "/var/tmp/failed-start"
JOB = "mosrun -N n2 sh -c 'if test -d /.cell; then echo away; else echo home; fi >> runs; exit 37'"


def start(lab: Any) -> int:
    lab.run(HOME, f"rm -rf {AT}; install -d -o 1000 {AT}", check=True)
    lab.spawn(HOME, f"{JOB} 2> errors & echo $! > pid; wait $!; echo $? > status", cwd=AT)
    return int(wait_text(lab, f"{AT}/pid"))


def outcome(lab: Any) -> tuple[int, str]:
    status = int(wait_text(lab, f"{AT}/status"))
    nothing_left(lab)
    return status, file_text(lab, f"{AT}/runs")


POINTS = [("n2", "before_running", "fail"), ("n2", "at_barrier", "die"), ("n2", "before_prepare", "fail"), (HOME, "before_commit", "die")]


@pytest.mark.parametrize("fault", first(1, POINTS), ids="-".join)
@pytest.mark.thorough
def test_a_start_that_the_host_has_not_accepted_runs_at_home(lab: Any, faults: Faults, fault: tuple[str, str, str]) -> None:
    faults.set(*fault)
    job = start(lab)
    assert outcome(lab) == (37, "home\n")
    assert faults.hit(*fault[:2])
    lab.wait_for(lambda: lab.events(HOME, kind="job", pid=job, outcome="starts at home"), "the event")
    assert file_text(lab, f"{AT}/errors") == ""


@pytest.mark.thorough
def test_a_user_at_a_terminal_is_told_that_the_job_runs_at_home(lab, faults):
    faults.set("n2", "before_prepare", "fail")
    job = "import pty; pty.spawn(['sh', '-c', 'mosrun -N n2 echo done; exit'])"
    told, output = lab.run(HOME, ["/usr/bin/python3", "-c", job], 1000, check=True).stdout.splitlines()
    assert "could not start on n2, and runs here" in told and "before_prepare" in told and output == "done"
    nothing_left(lab)


@pytest.mark.thorough
@pytest.mark.parametrize(("command", "is_told"), [("-N n2 true", True), ("-qN n2 true", False), ("-N n2 true 2>&1 | cat", False)])
def test_so_is_one_whose_job_starts_by_a_dump(lab: Any, faults: Faults, command: str, is_told: bool) -> None:
    lab.admit_as_real(False)
    faults.set("n2", "before_restore", "fail")
    job = f"import pty; pty.spawn(['sh', '-c', 'mosrun {command}; exit'])"
    told = lab.run(HOME, ["/usr/bin/python3", "-c", job], 0, check=True).stdout
    assert ("could not start on n2, and runs here" in told and "before_restore" in told) if is_told else not told, told
    nothing_left(lab)


@pytest.mark.thorough
@pytest.mark.parametrize(("node", "point"), [(HOME, "after_commit"), ("n2", "before_thaw")])
def test_it_never_runs_at_home_if_its_agent_dies_after_the_commit(lab: Any, faults: Faults, node: str, point: str) -> None:
    faults.set(node, point, "hang")
    job = start(lab)
    faults.wait(node, point)
    kill(lab, HOME, "mig.agent.main")
    wait_text(lab, f"{AT}/status")
    faults.clear(node, point)
    assert outcome(lab) == (128 + signal.SIGKILL, "")
    assert f"process {job} is lost during its start" in file_text(lab, f"{AT}/errors")
    assert not lab.events(HOME, kind="job", pid=job)


@pytest.mark.thorough
def test_it_goes_on_if_omdiscd_dies(lab: Any, faults: Faults) -> None:
    faults.set("n2", "at_barrier", "hang")
    start(lab)
    faults.wait("n2", "at_barrier")
    lab.signal(HOME, lab.daemon_pid(HOME), signal.SIGKILL)
    faults.clear("n2", "at_barrier")
    wait_text(lab, f"{AT}/status")
    lab.restart_daemon(HOME)  # if the job exits before its source's acknowledgement, only that daemon lets the host drop its journal
    assert outcome(lab) == (37, "away\n")


@pytest.mark.thorough
def test_a_signal_ends_a_start_that_hangs(lab: Any, faults: Faults) -> None:
    faults.set("n2", "at_barrier", "hang")
    job = start(lab)
    faults.wait("n2", "at_barrier")
    lab.signal(HOME, job, signal.SIGTERM)
    wait_text(lab, f"{AT}/status")
    faults.clear("n2", "at_barrier")
    assert outcome(lab) == (128 + signal.SIGTERM, "")


@pytest.mark.thorough
def test_a_file_that_is_replaced_meanwhile_keeps_it_at_home(lab: Any, faults: Faults) -> None:
    faults.set("n2", "before_restore", "hang")
    start(lab)
    faults.wait("n2", "before_restore")
    lab.run(HOME, "mv errors old; touch errors", 1000, cwd=AT, check=True)
    faults.clear("n2", "before_restore")
    assert outcome(lab) == (37, "home\n")


@pytest.mark.thorough
def test_a_keeper_that_needs_homes_files_at_its_barrier_does_not_hang_without_them(lab: Any, faults: Faults) -> None:
    """It binds the offset of ``errors`` there, when accesses to a failed mount already block."""
    faults.set("n2", "at_barrier", "hang")
    lab.run(HOME, f"rm -rf {AT}; install -d -o 1000 {AT}", check=True)
    lab.spawn(HOME, f"exec 2> errors; {JOB}; echo $? > status", cwd=AT)
    faults.wait("n2", "at_barrier")
    kill(lab, HOME, "mig.agent.fileserver")
    lab.wait_for(lambda: not any(" mig.agent.fileserver" in line for line in left(lab)), "the file server has exited")
    faults.clear("n2", "at_barrier")
    assert outcome(lab) == (37, "home\n")
