"""CRIU is killed in the middle of its work, which lasts too short a time for the kills by chance of other tests to meet it often."""

from __future__ import annotations

import contextlib
import os
import random
import signal
import time
from collections import Counter
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from pathlib import Path

import pytest

from mig.kernel import portable, procfs
from tests.cluster.conftest import LabUnderTest
from tests.faults.conftest import HOME, Background, Faults, Job, events
from tests.guests.build import Guests
from tests.support.faults.helpers import helpers, kill
from tests.support.faults.script_job import Script
from tests.support.lab.helpers import where


def kill_at_work(lab: LabUnderTest, node: str, over: Callable[[], object], after: float) -> bool:
    """The CRIU of that node, so many seconds after it has taken the title of its work; False where it was ``over`` before."""
    while not over():
        for pid in [h.pid for h in helpers(lab) if (h.node, h.kind) == (node, "criu")]:
            with contextlib.suppress(OSError), open(portable.pidfd_open(pid)) as it:
                while title := Path(f"/proc/{pid}/cmdline").read_bytes():
                    if b"criu: " in title:
                        time.sleep(after)
                        portable.pidfd_send_signal(it.fileno(), signal.SIGKILL)
                        return True
                    time.sleep(0.0005)
    return False


def seeded() -> random.Random:
    """``SEED=N`` in the environment: the same moments again."""
    seed = int(os.environ.get("SEED") or random.randrange(1 << 30))
    print(f"\nCRIU is killed with seed {seed}")
    return random.Random(seed)


TIMES = pytest.mark.parametrize("times", [pytest.param(6, marks=pytest.mark.thorough), pytest.param(200, marks=pytest.mark.long)])


@pytest.mark.timeout(3600)
@TIMES
@pytest.mark.parametrize("side", ["source", "destination"])
def test_in_a_move(lab: LabUnderTest, start: Callable[..., Job], side: str, times: int) -> None:
    """It goes on; or it crashes in the code of the source's CRIU, and its user is told why."""
    chance, seen, at, job = seeded(), Counter(), HOME, start()
    for _ in range(times):
        to = chance.choice([x for x in ("n1", "n2", "n3") if x != at])
        move = Background(job, "home" if to == HOME else to)
        killed = kill_at_work(lab, at if side == "source" else to, lambda move=move: move.result, chance.uniform(0, 0.025))
        r, lines = move.wait(), job.lines()
        job.until(lambda job=job, lines=lines: job.gone() or job.lines() > lines + 20, "it goes on or has ended")
        assert "ERROR" not in lab.output(HOME, job.pid)
        if job.gone():
            assert side == "source" and "CRIU died" in r.stderr and not events(lab, job, "end"), r.stderr
            job.check_lines()
            seen["lost"] += 1
            at, job = HOME, start()
            continue
        assert r.returncode == 0 or f"still running on {at}" in r.stderr, r.stderr
        job.runs_once(at := at if r.returncode else to)
        seen["not killed" if not killed else "rolled back" if r.returncode else "arrived"] += 1
    print(dict(seen))
    job.end()


@pytest.mark.long
@pytest.mark.timeout(3600)
@TIMES
def test_in_a_checkpoint(lab: LabUnderTest, programs: Guests, times: int) -> None:
    """It goes on from the one before, whether it has crashed or not."""
    chance, job = seeded(), Job(lab, programs.verify, by=("mosrun", "-q", "-A", "1h", "-N", "n2"))
    save = partial(lab.run, HOME, ["migrate", str(job.pid), "--checkpoint"])
    for _ in range(times):
        job.until(lambda: save().returncode == 0, "it is saved")
        at, began = where(lab, job.pid) or HOME, time.time()
        with ThreadPoolExecutor(1) as background:
            saving = background.submit(save)
            kill_at_work(lab, at, saving.done, chance.uniform(0, 0.015))
        if saving.result().returncode:
            job.until(lambda began=began: any(e["t"] > began for e in events(lab, job, "recover")), "it is started again")
        job.goes_on()
        assert "ERROR" not in lab.output(HOME, job.pid) and not events(lab, job, "end")
    job.check_lines()
    job.end()


@pytest.mark.parametrize("at", [pytest.param(HOME, marks=pytest.mark.long), pytest.param("n2", marks=pytest.mark.thorough)])
def test_a_dump_that_outlasts_its_move(lab: LabUnderTest, job: Job, faults: Faults, at: str) -> None:
    """CRIU leaves frozen what it has found so, even when the move was given up meanwhile."""
    if at != HOME:
        job.move(at)
    job.runs_once(at)
    [pid] = job.copies()
    faults.set(at, "after_freeze", "hang")
    move = Background(job, "n3", "--timeout", "20")
    faults.wait(at, "after_freeze")
    [criu], began = [h.pid for h in helpers(lab) if (h.node, h.kind) == (at, "criu")], time.monotonic()
    os.kill(criu, signal.SIGSTOP)
    faults.clear(at, "after_freeze")
    while procfs.status(pid).tracer != criu:  # step by step
        os.kill(criu, signal.SIGCONT)
        time.sleep(0.0002)
        os.kill(criu, signal.SIGSTOP)
    time.sleep(max(0, began + 21 - time.monotonic()))
    os.kill(criu, signal.SIGCONT)
    assert f"still running on {at}" in move.wait().stderr
    job.runs_once(at)
    job.end()


@pytest.mark.parametrize("point", ["before_thaw", pytest.param("at_barrier", marks=pytest.mark.thorough)])
@pytest.mark.thorough
def test_when_the_copy_is_complete(lab: LabUnderTest, job: Job, faults: Faults, point: str) -> None:
    """It had only to let go of it."""
    faults.set("n2", point, "hang")
    move = Background(job, "n2")
    faults.wait("n2", point)
    kill(lab, "n2", "criu")
    faults.clear("n2", point)
    assert move.wait().returncode == 0
    job.runs_once("n2")
    job.move("n3")
    job.end()


LARGE = """
import os, time
memory = os.urandom(8 << 20)
open("at-a", "w").close()
while not os.path.exists("go-a"):
    time.sleep(0.1)
print("child")
"""


@pytest.mark.thorough
def test_a_job_is_restarted_if_its_injector_is_killed_in_a_child(lab: LabUnderTest, faults: Faults) -> None:
    """The parent ignores how its child ends, and exits with status 0."""
    text = "echo $(/usr/bin/python3 large.py) parent > result; : > done\n"
    job = Script(lab, "injector", text, "-N", "n2", setup=f"cat > large.py <<'E'{LARGE}E")
    job.at("a")
    job.save()
    faults.set("n2", "mid_injection", "die")
    assert lab.run(HOME, ["migrate", "--mode", "pre-copy", str(job.pid), "n3"]).returncode
    faults.clear("n2", "mid_injection")
    lab.wait_for(lambda: lab.events(HOME, kind="recover", pid=job.pid) or lab.events(HOME, kind="end", pid=job.pid), "home has reacted")
    job.go("a")
    assert job.result() == "child parent\n"


@pytest.mark.thorough
def test_a_child_at_home_dies_with_its_injector_and_migrate_says_so(lab: LabUnderTest, faults: Faults) -> None:
    lab.run(HOME, "mkdir /var/tmp/injected", 1000, check=True)
    script = '/usr/bin/python3 -c "$0"; echo $? > status; until [ -e go-a ]; do sleep 0.1; done'
    pid = lab.spawn(HOME, ["sh", "-c", script, LARGE], uid=1000, cwd="/var/tmp/injected")
    lab.wait_for(lab.path(HOME, "/var/tmp/injected/at-a").exists, "it has its memory")
    faults.set(HOME, "mid_injection", "die")
    r = lab.run(HOME, ["migrate", "--mode", "pre-copy", str(pid), "n3"])
    assert r.returncode and "the helper that starts pre-copy died" in r.stderr, r
    lab.path(HOME, "/var/tmp/injected/go-a").touch()
    lab.wait_for(lambda: not lab.alive(HOME, pid), "the parent ends")
    assert lab.path(HOME, "/var/tmp/injected/status").read_text() == "137\n"
