"""A young child has its deputy before its PID file exists, also while no ordinary scan could give it one; or else a warning."""

from __future__ import annotations

import time
from concurrent.futures import ThreadPoolExecutor

import pytest

from tests.cluster.conftest import LabUnderTest
from tests.faults.conftest import HOME, Faults
from tests.support.lab.helpers import Servant, migrate, servant
from tests.support.lab.split import child, parent
from tests.support.lab.stalls import row, stalled

pytestmark = pytest.mark.thorough

LOCKER = "touch {0}.begun; echo pid=$$ >{0}.new; mv {0}.new {0}; while [ -e {0} ]; do sleep 0.1; done; rm {0}.begun"
STALE = "it has told a child's PID before that child existed at home ({})"


def watch(at_home: Servant, lock: str) -> None:
    """Have it tell whether the process in ``lock`` exists when that file appears."""
    at_home.do(f"def wait():\n while not os.path.exists({lock!r}): time.sleep(0.001)")
    at_home.begin(f"wait() or (os.path.exists('/proc/' + open({lock!r}).read()[4:-1]), os.unlink({lock!r}))[0]")


def test_while_the_trees_memory_is_in_transit(lab: LabUnderTest, faults: Faults) -> None:
    """Until that has arrived, the frozen originals of the tree stand where its deputies will be."""
    with servant(lab) as guest, servant(lab) as at_home, ThreadPoolExecutor(1) as pool:
        lock = f"/var/tmp/lock-{guest.pid}"
        guest.do("r, w = os.pipe()\nif not (big := os.fork()): heap = os.urandom(1 << 20) * 128; os.write(w, b'x'); signal.pause()")
        guest.do("os.read(r, 1)")
        guest.begin(f"os.execl('/bin/sh', 'sh', '-c', 'read go; sh -c \"$0\"; kill $1', {LOCKER.format(lock)!r}, str(big))")
        lab.wait_for(lambda: lab.path("n1", f"/proc/{guest.pid}/comm").read_text() == "sh\n", "its root is small enough not to fault")
        watch(at_home, lock)
        faults.set("n1", "mid_postcopy", "hang")
        moved = pool.submit(migrate, lab, guest.pid, "n2", mode="post-copy")
        faults.wait("n1", "mid_postcopy")
        guest.begin("go")
        lab.wait_for(lab.path("n1", f"{lock}.begun").exists, "the child runs")
        time.sleep(0.5)  # without the barrier, its file appears in this time
        faults.clear("n1", "mid_postcopy")
        moved.result()
        assert at_home.answer()
        guest.wait()
        assert "PID" not in guest.last_words()


def test_while_another_child_is_split_off(lab: LabUnderTest, faults: Faults) -> None:
    with parent(lab) as guest, servant(lab) as at_home, ThreadPoolExecutor(1) as pool:
        lock, pid = f"/var/tmp/lock-{guest.pid}", child(lab, guest, "pass")
        watch(at_home, lock)
        faults.set("n2", "after_dump", "hang")
        moved = pool.submit(migrate, lab, pid, "n3")
        faults.wait("n2", "after_dump")
        status = guest.ask(f"subprocess.call(['sh', '-c', {LOCKER.format(lock)!r}])")
        faults.clear("n2", "after_dump")
        moved.result()
        assert (at_home.answer(), status) == (True, 0)
        assert guest.ask(f"ask({pid}, '1 + 1')") == 2


def test_a_deputy_that_cannot_be_created_causes_a_warning(lab: LabUnderTest) -> None:
    with servant(lab) as guest:
        guest.move("n2")
        with stalled(lab, HOME, guest.pid):  # so it cannot fork one
            guest.ask("(child := subprocess.Popen(['sleep', '600'])).pid")
        guest.do("child.kill(); child.wait()")
        assert guest.end() == 0 and STALE.format("its deputy could not be created in time") in guest.last_words()


@pytest.mark.long
def test_so_does_a_keeper_that_does_not_respond(lab: LabUnderTest) -> None:
    with servant(lab) as guest:
        guest.move("n2")
        lock = f"/var/tmp/lock-{guest.pid}"
        guest.do(f"child = subprocess.Popen(['sh', '-c', 'sleep 603; sh -c \"echo \\\\$\\\\$ >{lock}\"'], stderr=-3)")
        lab.wait_for(lambda: lab.run("n2", ["pgrep", "-xf", "sleep 603"]).stdout, "the child waits")
        with stalled(lab, "n2", row(lab, "n2", guest.pid)["helper"]):
            lab.run("n2", ["pkill", "-xf", "sleep 603"], check=True)
            lab.wait_for(lambda: lab.path(HOME, lock).exists() and lab.path(HOME, lock).read_text(), "the relay gives up")
        assert guest.ask("child.wait()") == 0
        assert guest.end() == 0 and STALE.format("n2 did not respond in time") in guest.last_words()
