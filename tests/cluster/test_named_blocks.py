"""``mosctl expel --for`` and ``noblock --for``: a queue's block and the administrator's do not undo each other."""

from __future__ import annotations

from collections.abc import Iterator
from typing import Any

import pytest

from tests.support.lab.helpers import GUESTS, PYTHON, migrate, where
from tests.support.waiting import PATIENCE


@pytest.fixture
def pool(lab: Any) -> Iterator[Any]:
    yield lab
    lab.ask("n2", "noblock for", name="slurm")
    lab.ask("n2", "noblock")


def why_not(lab: Any) -> str:
    return str(lab.ask("n2", "pool")["pool"]["why_not"])


@pytest.mark.thorough
def test_each_block_is_lifted_by_itself(pool: Any) -> None:
    pid = pool.spawn("n1", ["sleep", "1000"])
    migrate(pool, pid, "n2")
    assert pool.run("n2", "mosctl expel --for slurm:1", check=True).stdout == "1 guest left\n"
    pool.wait_for(lambda: where(pool, pid) in ("n1", "n3"), "home knows the guest's new node")
    pool.ask("n2", "expel for", name="slurm:2")
    pool.ask("n2", "noblock")
    pool.ask("n2", "noblock for", name="slurm:1")
    assert why_not(pool) == "reserved for slurm"
    pool.ask("n2", "block")
    said = pool.run("n2", "mosctl noblock --for slurm", check=True).stdout
    assert said == "this node is not blocked for slurm any more, but blocked by its administrator\n"
    assert pool.ask("n2", "noblock")["accepting"]


@pytest.mark.thorough
@pytest.mark.parametrize(("mib", "is_waited_for"), [(1, False), (256, True)])
def test_a_job_waits_beyond_the_grace_period_only_for_much_memory(own_lab: Any, mib: int, is_waited_for: bool) -> None:
    lab = own_lab("--set", f"mem_total={2 << 30}", nodes=2)
    pid = lab.spawn("n1", f"exec {PYTHON} {GUESTS}/heavy.py {mib} 0.1 /tmp/stop")
    lab.wait_for(lambda: lab.output("n1", pid), "the guest has its memory")
    migrate(lab, pid, "n2")
    assert lab.ask("n2", "expel for", wait=PATIENCE, name="slurm:1", grace_s=0.001)["moved"] == is_waited_for
    lab.wait_for(lambda: where(lab, pid) == "n1", "the guest has left")


@pytest.mark.thorough
def test_a_block_survives_a_restart_of_the_daemon(pool: Any) -> None:
    pool.ask("n2", "expel for", name="slurm:1")
    pool.restart_daemon("n2")
    assert why_not(pool) == "reserved for slurm"
    assert pool.ask("n2", "noblock for", name="slurm:1")["accepting"]


@pytest.mark.parametrize(
    ("command", "uid", "status", "said"),
    [
        ("mosctl expel --for ../x", 0, 2, "not a valid name"),
        ("mosctl noblock --for ''", 0, 2, "not a valid name"),
        ("mosctl expel n3 --for slurm", 0, 2, "only to the node on which it is run"),
        ("mosctl expel --for slurm", 1000, 6, "only root"),
        ("mosbatch", 0, 6, "neither slurmd nor a condor_starter"),
    ],
)
def test_a_wrong_request_blocks_nothing(pool: Any, command: str, uid: int, status: int, said: str) -> None:
    done = pool.run("n2", command, uid)
    assert done.returncode == status and said in done.stderr
    assert not why_not(pool)
