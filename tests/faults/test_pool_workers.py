"""A worker of a process pool whose move is aborted, or whose host is cut off or dies."""

from __future__ import annotations

from typing import Any

import pytest

from mig.errors import MigError
from tests.support.lab.helpers import migrate, servant, where
from tests.support.lab.pools import Pool
from tests.support.waiting import PATIENCE


def abort(lab: Any, faults: Any, pid: int, to: str, node: str, point: str) -> None:
    faults.set(node, point, "fail")
    with pytest.raises(MigError):
        lab.ask("n1", "migrate", wait=PATIENCE, pid=pid, to=to)
    assert faults.hit(node, point)
    faults.clear(node, point)


@pytest.mark.thorough
def test_aborted_moves_leave_the_pool_working(lab: Any, faults: Any) -> None:
    pool = Pool(lab, "executor-fork")
    worker = pool.workers[0]
    abort(lab, faults, worker, "n2", "n1", "before_commit")
    pool.wait_for_tasks(worker)
    migrate(lab, worker, "n2")
    for node, point in (("n2", "after_freeze"), ("n2", "before_commit")):
        abort(lab, faults, worker, "n3", node, point)
        pool.wait_for_tasks(worker)
    assert where(lab, worker) == "n2"
    pool.finish()


@pytest.mark.long
def test_a_short_outage_only_delays_the_pool(lab: Any) -> None:
    pool = Pool(lab, "pool-fork")
    migrate(lab, pool.workers[0], "n2")
    pool.wait_for_tasks(pool.workers[0])
    lab.cut("n2")
    lab.wait_for(lambda: any(n["name"] == "n2" and n["state"] != "alive" for n in lab.ask("n1", "status")["nodes"]), "n2 is missed")
    lab.heal("n2")
    pool.wait_for_tasks(*pool.workers)
    pool.finish()


@pytest.mark.thorough
def test_a_dead_host_breaks_an_executor_as_a_killed_worker_does(lab: Any) -> None:
    with servant(lab) as s:
        s.do("import concurrent.futures as futures; os.dup2(os.open(log := f'/tmp/errors.{os.getpid()}', os.O_CREAT | os.O_WRONLY), 2)")
        s.do("executor = futures.ProcessPoolExecutor(1)")
        migrate(lab, s.ask("executor.submit(os.getpid).result()"), "n2")
        assert s.ask("executor.submit(abs, -1).result()") == 1
        s.do("lost = executor.submit(time.sleep, 3600)")
        lab.kill("n2")
        lab.start("n2")
        assert s.ask("type(lost.exception()).__name__") == "BrokenProcessPool"
        assert "this worker is lost" in s.ask("open(log).read()")
