"""The pool beside Debian's Slurm, configured as docs/slurm.md says."""

from __future__ import annotations

from pathlib import Path
from typing import Any

import pytest

from tests.support.lab.helpers import COUNT, migrate, numbers, where
from tests.support.lab.slurm import Slurm


@pytest.fixture
def slurm(own_lab: Any, tmp_path: Path) -> Slurm:
    return Slurm(own_lab("--set", "auto=none"), tmp_path / "shared")


def why_not(lab: Any, node: str) -> str:
    return str(lab.ask(node, "pool")["pool"]["why_not"])


@pytest.mark.thorough
def test_an_idle_node_works_for_the_pool_and_gives_way(slurm: Slurm) -> None:
    lab = slurm.lab
    guest = lab.spawn("n1", f"exec {COUNT} 0.05 0 /tmp/stop")
    lab.wait_for(lambda: lab.output("n1", guest), "the guest's output")
    migrate(lab, guest, "n2")
    script = "mosctl pool | grep 'run here'; until [ -e stop-$SLURM_JOB_ID ]; do sleep 0.1; done"
    first, second = (slurm.submit(script, "-w", "n2") for _ in range(2))
    for job in (first, second):
        assert "0 guests run here" in lab.wait_for(lambda job=job: slurm.text(f"slurm-{job}.out"), "the job's output")
    assert where(lab, guest) in ("n1", "n3")
    (slurm.shared / f"stop-{first}").touch()
    slurm.wait_for(first, "COMPLETED")
    assert why_not(lab, "n2") == "reserved for slurm"
    (slurm.shared / f"stop-{second}").touch()
    lab.wait_for(lambda: not why_not(lab, "n2"), "n2 accepts guests after its last job")
    lab.path("n1", "/tmp/stop").touch()
    lab.wait_for(lambda: not lab.alive("n1", guest), "the guest's exit")
    assert numbers(lab.output("n1", guest).partition("\n")[2])
