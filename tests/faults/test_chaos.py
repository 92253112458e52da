"""Jobs go on while everything around them breaks; see :mod:`tests.support.faults.chaos`.

A seed names a run: with ``SEED=N`` in the environment the same is done once more, as far as a machine can.
"""

from __future__ import annotations

import os
import random
from collections.abc import Callable
from pathlib import Path

import pytest

from tests.cluster.conftest import LabUnderTest
from tests.faults.conftest import HOME, nothing_left
from tests.support.faults.chaos import Chaos
from tests.support.faults.checkpointed_job import Expected, checkpoints, expected
from tests.support.faults.pool_chaos import PoolChaos
from tests.support.lab import logins

__all__ = ["expected"]  # a fixture


def prepare(own_lab: Callable[..., LabUnderTest], nodes: int) -> tuple[LabUnderTest, int]:
    """Return the lab and the seed of a run."""
    seed = int(os.environ.get("SEED") or random.randrange(1 << 30))
    print(f"\nchaos with seed {seed}")
    cpus = ("--cpus", str(len(os.sched_getaffinity(0)))) if nodes > 3 else ()  # all jobs begin at home, for which its share is too little
    lab = own_lab(*cpus, "--set", "leave_on=login", "--set", "rejoin_after=0s", "--set", "allow_root_guests=false", nodes=nodes)
    for node in lab.lab.nodes[1:]:
        logins.prepare(lab, node.name)
    return lab, seed


@pytest.mark.timeout(9000)
@pytest.mark.parametrize(
    ("nodes", "jobs", "seconds"), [pytest.param(3, 4, 40, marks=pytest.mark.thorough), pytest.param(5, 30, 7200, marks=pytest.mark.long)]
)
def test_chaos(own_lab: Callable[..., LabUnderTest], expected: Expected, tmp_path: Path, nodes: int, jobs: int, seconds: int) -> None:
    """``SECONDS`` and ``JOBS`` in the environment make it longer or shorter."""
    lab, seed = prepare(own_lab, nodes)
    chaos = Chaos(lab, expected, seed, int(os.environ.get("JOBS", jobs)), tmp_path)
    chaos.go_on(float(os.environ.get("SECONDS", seconds)))
    print(dict(chaos.seen))
    chaos.tell("its logs are kept for what follows")
    nothing_left(lab)
    assert not checkpoints(lab), lab.run(HOME, ["find", "/var/lib/mig/checkpoints"]).stdout


@pytest.mark.long
@pytest.mark.timeout(3000)
def test_chaos_with_process_pools(own_lab: Callable[..., LabUnderTest], tmp_path: Path) -> None:
    """``SECONDS`` in the environment makes it longer or shorter."""
    lab, seed = prepare(own_lab, 3)
    chaos = PoolChaos(lab, seed, tmp_path)
    chaos.run_pools(float(os.environ.get("SECONDS", 900)))
    print(dict(chaos.seen))
    nothing_left(lab)
