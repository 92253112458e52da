"""A destination that has not the memory: refused before the freeze, or given up before the commit; the process goes on where it was."""

from __future__ import annotations

import signal
from collections.abc import Callable
from typing import Any

import pytest

from tests.support.lab.memory import Block, arrived, move
from tests.support.lab.memory_limits import memory_limit
from tests.support.waiting import some

SIZE = 192
"""MiB of the guest, more than omdiscd and its helpers need."""


@pytest.mark.parametrize("mode", some([("full",), ("pre-copy",)], ("full",)))
@pytest.mark.thorough
def test_memory_that_runs_out_at_the_destination(own_lab: Callable[..., Any], mode: str) -> None:
    """Its omdiscd sees the machine's free memory, so it agrees; the kernel then refuses: nothing is lost, and with more memory it moves."""
    lab = own_lab(nodes=2)
    block = Block(lab, f"short-{mode}", SIZE)
    with memory_limit(lab, "n2", (SIZE * 3 // 4) << 20):
        r = lab.run("n1", ["migrate", "--mode", mode, str(block.pid), "n2"])
        assert r.returncode == 4 and "still running on n1" in r.stderr, r.stdout + r.stderr
        block.verified()
    if not lab.daemon_pid("n2"):  # the kernel may have chosen it, which costs no guest anything
        lab.restart_daemon("n2")
    lab.wait_for(lambda: lab.run("n1", ["mosctl", "isup", "n2"]).returncode == 0, "n2 is seen")
    move(lab, block.pid, "n2", mode)
    block.verified()
    if mode != "full":
        arrived(lab, block.pid, 1)
    lab.signal("n1", block.pid, signal.SIGKILL)


@pytest.mark.thorough
def test_a_destination_that_knows_it_is_short_refuses(own_lab: Callable[..., Any]) -> None:
    """Before anything is done to the process."""
    lab = own_lab("--set", f"mem_total={(SIZE * 3 // 4) << 20}", nodes=2)
    block = Block(lab, "refused", SIZE)
    r = lab.run("n1", ["migrate", str(block.pid), "n2"])
    assert r.returncode == 3 and "MiB of memory to give" in r.stderr, r.stdout + r.stderr
    assert not lab.path("n1", f"/proc/{block.pid}/cgroup").read_text().count("mig-P")
    block.verified()
    lab.signal("n1", block.pid, signal.SIGKILL)
