"""Words of a move that arrive when it is over, or never: the guest is neither set back nor taken for another."""

from __future__ import annotations

import os
import signal
import time
from concurrent.futures import ThreadPoolExecutor

import pytest

from mig.memory import pager_main
from mig.migration.journal import Journal
from tests.cluster.conftest import LabUnderTest
from tests.faults.conftest import HOME, Background, Faults, Job
from tests.support.faults.helpers import helpers
from tests.support.faults.lost_job import is_lost
from tests.support.waiting import some


@pytest.mark.parametrize("source", some([(HOME,), ("n2",)], (HOME,)))
@pytest.mark.thorough
def test_power_loss_of_a_destination_that_has_not_answered(lab: LabUnderTest, job: Job, faults: Faults, source: str) -> None:
    """The copy has run there: it is lost with its host, and nothing that it did is done again."""
    if source != HOME:
        job.move(source)
    faults.set("n3", "after_go", "hang")
    move = Background(job, "n3")
    faults.wait("n3", "after_go")
    job.goes_on()
    lab.kill("n3")
    lab.start("n3")
    move.wait()
    is_lost(lab, job)


@pytest.mark.thorough
def test_its_destination_is_restarted_after_the_order(lab: LabUnderTest, job: Job) -> None:
    """It comes there all the same, and the next news of that node are not taken for those of the restart."""
    job.move("n3")
    [agent] = [h.pid for h in helpers(lab) if h.kind == "mig.agent.main"]
    os.kill(agent, signal.SIGSTOP)
    try:
        move = Background(job, "n2")
        waits = f"ss -xH state established src /run/mig/agents/{job.pid}.new | awk '$2 > 0' | grep -q ."  # the name at its bind(2)
        lab.wait_for(lambda: lab.run(HOME, waits).returncode == 0, "the order waits for the agent")
        lab.kill("n2")
        lab.start("n2")
    finally:
        os.kill(agent, signal.SIGCONT)
    assert move.wait().returncode == 0
    before = len(lab.events(HOME, kind="node", to="n2", outcome="alive"))
    lab.restart_daemon("n2")
    lab.wait_for(lambda: len(lab.events(HOME, kind="node", to="n2", outcome="alive")) > before, "home has news of it")
    job.runs_once("n2")
    job.move("n3")
    job.end()


@pytest.mark.parametrize("order", some([("n3",), ("--checkpoint",)], ("n3",), others=pytest.mark.thorough))
@pytest.mark.thorough
def test_it_ends_while_its_host_waits_for_an_answer(lab: LabUnderTest, faults: Faults, order: str) -> None:
    """Home cannot give that any more, and hears the exit status all the same."""
    shell = lab.pty(HOME, ["bash", "--norc", "-i"])
    shell.sendline("python3 -c 'import os, signal; signal.signal(10, lambda *_: os._exit(7)); print(os.getpid(), 1); signal.pause()'")
    shell.expect(r"(\d+) 1\r\n")
    pid = shell.match[1]
    lab.run(HOME, ["migrate", pid, "n2"], check=True)
    faults.set(HOME, "before_held", "hang")
    faults.set("n2", "after_exit", "die")  # an older keeper does not wait for home here
    with ThreadPoolExecutor(1) as background:
        background.submit(lab.run, HOME, ["migrate", pid, order])
        faults.wait(HOME, "before_held")
        lab.run("n2", ["pkill", "-USR1", "-f", "^python3 -c import os, signal"], check=True)
        lab.wait_for(lambda: not any(h.kind == "mig.cell.keeper" for h in helpers(lab)), "its keeper has ended")
        faults.clear(HOME, "before_held")
    shell.sendline("echo status=$?")
    shell.expect(r"status=(\d+)\r\n")
    assert shell.match[1] == "7" and not lab.events(HOME, kind="lost", pid=int(pid))


@pytest.mark.parametrize("cases", some([((True,),), ((True, False),)], ((True,),)), ids=["during the next move", "and after it"])
@pytest.mark.thorough
def test_a_keeper_that_is_late(lab: LabUnderTest, job: Job, faults: Faults, cases: tuple[bool, ...]) -> None:
    """Its move was given up, and the cell of the next one has the same number: home turns it away."""
    job.move("n2")
    for meanwhile in cases:
        faults.set("n3", "before_prepare", "hang")
        assert job.migrate("n3", "--timeout", "3").returncode == 4
        [mid] = {f.stem for f in lab.path("n3", "/run/mig/journal").iterdir()}
        late = Journal(mid, "destination", lab.path("n3", "/run/mig/journal")).read()[0].data["keeper"]
        lab.signal("n3", late, signal.SIGSTOP)
        faults.clear("n3", "before_prepare")
        time.sleep(pager_main.REFUSED + 1)  # its pager gives up on the page source, and must not wait for that again at its exit
        faults.set("n2", "before_commit", "hang")
        move = Background(job, "n3")
        faults.wait("n2", "before_commit")
        if meanwhile:
            lab.signal("n3", late, signal.SIGCONT)
            lab.wait_for(lambda late=late: not lab.alive("n3", late), what="the late one ends")
        faults.clear("n2", "before_commit")
        assert move.wait().returncode == 0
        if not meanwhile:
            lab.signal("n3", late, signal.SIGCONT)
            lab.wait_for(lambda late=late: not lab.alive("n3", late), what="the late one ends")
        job.runs_once("n3")
        job.move("n2")
    job.end()
