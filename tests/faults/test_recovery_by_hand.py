"""``mosctl recover`` and ``mosctl resume`` that get a signal, fail halfway, or compete with another recovery."""

from __future__ import annotations

import signal
import subprocess
import sys

import pytest

from mig.checkpoints.disk import CheckpointDir
from tests.cluster.conftest import LabUnderTest
from tests.faults.conftest import HOME, Faults, Job, nothing_left
from tests.support.faults.checkpointed_job import checkpoints
from tests.support.faults.helpers import kill

pytestmark = pytest.mark.thorough

INTERRUPT_AT_ANSWER = """
import signal, sys
from omtools import client, mosctl_recover
call = client.Client.call
def call_and_interrupt(*args, **request):
    answer = call(*args, **request)
    if request.get("pid"):
        signal.raise_signal(signal.SIGINT)
    return answer
client.Client.call = call_and_interrupt
mosctl_recover.start(sys.argv[1]).wait()
"""


@pytest.fixture
def name(lab: LabUnderTest, job: Job) -> str:
    """The checkpoint of ``job``, which is lost."""
    lab.run(HOME, f"migrate {job.pid} n2 && migrate {job.pid} --checkpoint", check=True)
    kill(lab, HOME, "mig.agent.main")
    job.until(lambda: job.gone() and not lab.path(HOME, f"/proc/{job.pid}").exists(), "it is lost")
    (found,) = checkpoints(lab)
    return found


def held_at(lab: LabUnderTest, faults: Faults, point: str, *args: str) -> int:
    faults.set(HOME, point, "hang")
    mosctl = lab.spawn(HOME, ["mosctl", *args])
    faults.wait(HOME, point)
    return mosctl


def last_words(lab: LabUnderTest, mosctl: int) -> str:
    lab.wait_for(lambda: not lab.alive(HOME, mosctl), "mosctl exits")
    return lab.output(HOME, mosctl)


def resumes(lab: LabUnderTest, job: Job, mosctl: int) -> None:
    lab.wait_for(lambda: "goes on" in lab.output(HOME, mosctl) or not lab.alive(HOME, mosctl), "mosctl has a result")
    assert lab.alive(HOME, mosctl), (lab.output(HOME, mosctl), checkpoints(lab))
    (job.pid,) = lab.children(HOME, mosctl)
    job.goes_on()
    job.check_lines()
    assert checkpoints(lab)
    job.end()


def test_sigint_after_the_conversion_spares_the_deputy(lab: LabUnderTest, job: Job, name: str) -> None:
    resumes(lab, job, lab.spawn(HOME, [sys.executable, "-c", INTERRUPT_AT_ANSWER, name]))


def test_ctrl_c_that_is_too_late_to_cancel_spares_the_job(lab: LabUnderTest, job: Job, name: str, faults: Faults) -> None:
    mosctl = held_at(lab, faults, "before_commit", "recover", name)
    for pid in (*lab.children(HOME, mosctl), mosctl):
        lab.signal(HOME, pid, signal.SIGINT)
    faults.clear(HOME, "before_commit")
    resumes(lab, job, mosctl)


@pytest.mark.parametrize("how", ["ctrl-c", "kill"])
def test_a_cancelled_recovery_says_how_to_repeat_it(lab: LabUnderTest, job: Job, name: str, faults: Faults, how: str) -> None:
    mosctl = held_at(lab, faults, "before_adopted", "recover", name)
    (placeholder,) = lab.children(HOME, mosctl)
    lab.signal(HOME, *((mosctl, signal.SIGINT) if how == "ctrl-c" else (placeholder, signal.SIGKILL)))
    lab.wait_for(lambda: not lab.alive(HOME, placeholder), "the placeholder exits")
    faults.clear(HOME, "before_adopted")
    said = last_words(lab, mosctl)
    assert "has exited" in said and "checkpoint is kept" in said and f"mosctl recover {name}" in said, said
    resumes(lab, job, lab.spawn(HOME, ["mosctl", "recover", name]))


def test_a_signal_for_the_placeholder_reaches_the_job(lab: LabUnderTest, faults: Faults) -> None:
    program = "import signal, time; signal.signal(10, lambda *_: print('got it', flush=True)); print('ready', flush=True); time.sleep(999)"
    pid = lab.spawn(HOME, ["python3", "-S", "-c", program])
    lab.wait_for(lambda: lab.output(HOME, pid), "it has its handler")
    lab.run(HOME, f"migrate {pid} n2 && migrate {pid} --checkpoint", check=True)
    kill(lab, HOME, "mig.agent.main")
    lab.wait_for(lambda: not lab.path(HOME, f"/proc/{pid}").exists(), "it is lost")
    mosctl = held_at(lab, faults, "before_adopted", "recover", *checkpoints(lab))
    (placeholder,) = lab.children(HOME, mosctl)
    lab.signal(HOME, placeholder, signal.SIGUSR1)
    faults.clear(HOME, "before_adopted")
    lab.wait_for(lambda: "got it" in lab.output(HOME, pid) or not lab.alive(HOME, mosctl), "it handles the signal")
    assert lab.alive(HOME, placeholder), lab.output(HOME, mosctl)
    lab.signal(HOME, placeholder, signal.SIGINT)
    last_words(lab, mosctl)
    nothing_left(lab)


def test_a_program_is_not_a_placeholder_by_its_file_name(lab: LabUnderTest) -> None:
    pid = lab.spawn(HOME, "cp /bin/sleep /tmp/mig-recover && exec /tmp/mig-recover 999")
    lab.wait_for(lambda: lab.path(HOME, f"/proc/{pid}/comm").read_text() == "mig-recover\n", "it runs")
    lab.run(HOME, f"migrate {pid} n2", check=True)


def test_the_loser_of_two_recoveries_is_told_so(lab: LabUnderTest, job: Job, name: str, faults: Faults) -> None:
    """The winner has outlived its omdiscd, so the two meet in their agents."""
    winner = held_at(lab, faults, "before_adopted", "recover", name)
    lab.signal(HOME, winner, signal.SIGSTOP)  # or it would release its placeholder
    lab.restart_daemon(HOME)
    loser = lab.spawn(HOME, ["mosctl", "recover", name])
    lab.wait_for(lambda: [g["state"] for g in lab.guests(HOME)] == ["settling"] * 2, "both have an agent")
    faults.clear(HOME, "before_adopted")
    said = last_words(lab, loser)
    lab.wait_for(job.running, "it runs")
    lab.signal(HOME, winner, signal.SIGCONT)
    resumes(lab, job, winner)
    assert "another recovery" in said and "mosps" in said, said


def test_a_failed_recovery_keeps_the_checkpoint_s_name(lab: LabUnderTest, job: Job, name: str, faults: Faults) -> None:
    faults.set(HOME, "before_commit", "fail")
    assert lab.run(HOME, ["mosctl", "recover", name]).returncode
    faults.clear(HOME, "before_commit")
    assert checkpoints(lab) == [name]
    resumes(lab, job, lab.spawn(HOME, ["mosctl", "recover", name]))


@pytest.mark.parametrize("action", ["fail", "die"])
def test_a_failed_resume_leaves_no_copy_for_the_next_boot(lab: LabUnderTest, faults: Faults, action: str) -> None:
    """The exported checkpoint is ready again, so the job would run twice."""
    directory = f"/var/tmp/resume-{action}"
    pid = lab.spawn(HOME, "exec mosrun -q -h -A 1h sleep 999 >/dev/null 2>&1", 1000)
    lab.wait_for(lambda: lab.events(HOME, kind="checkpoint", pid=pid, outcome="saved"), "it is saved")
    lab.run(HOME, ["mosctl", "export", str(pid), directory], 1000, check=True)
    faults.set(HOME, "before_commit", action)
    assert lab.run(HOME, ["mosctl", "resume", directory], 1000).returncode and faults.hit(HOME, "before_commit")
    faults.clear(HOME, "before_commit")
    assert lab.path(HOME, f"{directory}/checkpoint").exists()
    for left in checkpoints(lab):
        waits = CheckpointDir(lab.path(HOME, f"/var/lib/mig/checkpoints/{left}")).about().failed
        lab.ask(HOME, "drop checkpoint", checkpoint=left)
        assert waits and action == "die"
    nothing_left(lab)


def test_a_recovery_stops_asking_for_a_pid_that_another_has_taken() -> None:
    """Each attempt resets the node's PID cursor, and all of them take most of a minute on a busy node."""
    fork, again = "lambda how: r._fork_placeholder({}, -1, how)", "lambda: print('asked', flush=True) or {'pid': 0}"
    code = f"from omtools import mosctl_recover as r; r._fork_until_pid({fork}, {again}, 1)"
    assert subprocess.run([sys.executable, "-c", code], capture_output=True, text=True, check=True).stdout == "asked\n"
