"""A job's file server is killed, and its undo log's state, locks and marks are lost with it."""

from __future__ import annotations

from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor

import pytest

from tests.cluster.conftest import LabUnderTest
from tests.faults.conftest import HOME, Faults
from tests.support.faults.helpers import helpers, kill
from tests.support.faults.script_job import STEP, Script
from tests.support.lab.desktop import back_on_n2, configure, expel_from_n2
from tests.support.lab.helpers import file_text, servant

pytestmark = pytest.mark.thorough

SERVER = "mig.agent.fileserver"


@pytest.fixture
def pool(own_lab: Callable[..., LabUnderTest]) -> LabUnderTest:
    return own_lab("--set", "auto=none", "--set", "allow_root_guests=false", nodes=2)


def kill_server(lab: LabUnderTest) -> None:
    kill(lab, HOME, SERVER)
    lab.wait_for(lambda: all(h.kind != SERVER for h in helpers(lab)), "it is dead")


@pytest.mark.long
def test_a_job_that_waited_for_a_node_is_rolled_back_at_its_next_restart(pool: LabUnderTest) -> None:
    job = Script(pool, "waited", "step a; echo once >> log; step b; cp log result; : > done", "-N", "n2", setup="echo old > log")
    job.at("a")
    job.save()
    configure(pool, HOME, mem_total="1000000")
    pool.run("n2", "mosctl block", check=True)
    job.kill_host()
    pool.wait_for(lambda: pool.events(HOME, kind="recover", outcome="stored"), "it waits for a node")
    kill_server(pool)
    pool.run("n2", "mosctl noblock", check=True)
    pool.wait_for(lambda: pool.events(HOME, kind="move", outcome="arrived", was="stored"), "it runs again")
    job.go("a")
    job.at("b")
    job.kill_host()
    pool.wait_for(lambda: pool.events(HOME, kind="move", outcome="arrived", was="stored")[1:], "it runs a third time")
    job.go("b")
    assert job.result() == "old\nonce\n"


LOCKS_LATER = """
import fcntl, threading, time
def lock():
    while not os.path.exists("/var/tmp/lock-now"): time.sleep(0.02)
    fcntl.flock(f, fcntl.LOCK_EX)
    os.unlink("/var/tmp/lock-now")
f = open("/var/tmp/locked", "w")
threading.Thread(target=lambda: (lock(), threading.Event().wait()), daemon=True).start()
"""


def test_a_stored_guest_is_told_that_its_locks_were_free(pool: LabUnderTest) -> None:
    """A guest with locks is not stored, unless it takes them after that was decided."""
    configure(pool, HOME, mem_total="1000000")
    with servant(pool) as s, ThreadPoolExecutor(1) as background:
        s.move("n2")
        assert expel_from_n2(pool, s.pid) == "stored"
        kill_server(pool)
        back_on_n2(pool, s.pid)
        assert not pool.events(HOME, kind="error", outcome="warning")
        s.do(LOCKS_LATER)
        (faults := Faults(pool)).set("n2", "before_freeze", "hang")
        state = background.submit(expel_from_n2, pool, s.pid)
        faults.wait("n2", "before_freeze")
        pool.run(HOME, "touch /var/tmp/lock-now", 1000, check=True)
        pool.wait_for(lambda: not pool.path(HOME, "/var/tmp/lock-now").exists(), "it has the lock")
        faults.clear("n2", "before_freeze")
        assert state.result() == "stored"
        kill_server(pool)
        back_on_n2(pool, s.pid)
        assert pool.run(HOME, "flock -n 0 < /var/tmp/locked").returncode == 1
        assert s.end() == 0 and "its file locks were free" in s.last_words()


def test_a_shared_offset_that_cannot_be_rewound_stops_the_restart(pool: LabUnderTest) -> None:
    d = pool.run(HOME, "mktemp -d -p /var/tmp", 1000, check=True).stdout.strip()
    script = STEP + "echo one; echo $$ > pid; step a; echo two; step b"
    pool.spawn(HOME, ["bash", "-c", '{ D=. mosrun -q -A 1h -N n2 bash -c "$0"; :; } > out', script], 1000, cwd=d)
    pool.wait_for(pool.path(HOME, f"{d}/at-a").exists, "it has written")
    for _ in range(2):  # the second would come by itself
        pool.wait_for(lambda: not pool.run(HOME, f"migrate $(cat {d}/pid) --checkpoint").returncode, "it is saved")
    pool.path(HOME, f"{d}/go-a").touch()
    pool.wait_for(pool.path(HOME, f"{d}/at-b").exists, "it has written more")
    kill(pool, HOME, SERVER)
    pool.wait_for(lambda: pool.events(HOME, kind="lost") or len(file_text(pool, f"{d}/out")) > 8, "it is stopped, or writes again")
    assert file_text(pool, f"{d}/out") == "one\ntwo\n"
    assert f"{d}/out" in pool.events(HOME, kind="lost")[0]["reason"]
