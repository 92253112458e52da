"""The processes that outlive a guest's root have checkpoints of their own, and are never lost without a word."""

from __future__ import annotations

import pytest

from tests.cluster.conftest import LabUnderTest
from tests.faults.conftest import HOME, nothing_left
from tests.support.faults.helpers import kill
from tests.support.lab.helpers import file_text
from tests.support.lab.survivors import rootless_guest
from tests.support.waiting import PATIENCE

TWO_WORKERS = """
await() { until [ -e "$0.$1" ]; do sleep 0.1; done; }
for name in a b; do (await one; echo 1 >> "$0.$name"; await two; echo 2 >> "$0.$name"; echo "$name done") & done
await exit
echo root >> "$0.root"
exit 7
"""


def start(lab: LabUnderTest, base: str, options: str) -> tuple[int, int]:
    """Start the job on n2; return the PIDs of its shell and its root."""
    lab.admit_as_real(True)
    script = f'{{ mosrun -q {options} -N n2 sh -c "$0" {base} & echo $! > {base}.pid; wait $!; echo "status $?"; }} | cat; echo closed'
    shell = lab.spawn(HOME, ["bash", "-c", script, TWO_WORKERS], uid=1000)
    return shell, int(lab.wait_for(lambda: file_text(lab, f"{base}.pid"), "it is started"))


def let_root_exit(lab: LabUnderTest, base: str, shell: int) -> int:
    lab.path(HOME, f"{base}.exit").touch()
    lab.wait_for(lambda: "status 7" in lab.output(HOME, shell), "its parent has the status")
    return int(rootless_guest(lab)["pid"])


@pytest.mark.thorough
def test_survivors_restart_from_a_checkpoint_without_their_root(lab: LabUnderTest) -> None:
    base = "/var/tmp/workers"
    shell, root = start(lab, base, "-A 1h")
    lab.wait_for(lambda: lab.events(HOME, kind="checkpoint", outcome="saved", pid=root), "the root has a checkpoint")
    pid = let_root_exit(lab, base, shell)
    lab.wait_for(lambda: lab.events(HOME, kind="checkpoint", outcome="saved", pid=pid), "the survivors have a checkpoint")
    lab.ask(HOME, "save", wait=PATIENCE, pid=pid)
    lab.path(HOME, f"{base}.one").touch()
    lab.wait_for(lambda: file_text(lab, f"{base}.a") and file_text(lab, f"{base}.b"), "both have written")
    lab.kill("n2")
    lab.wait_for(lambda: lab.events(HOME, kind="recover", outcome="stored", pid=pid), "they are restarted")
    lab.path(HOME, f"{base}.two").touch()
    lab.wait_for(lambda: "closed" in lab.output(HOME, shell), "they have ended")
    assert sorted(lab.output(HOME, shell).splitlines()) == ["a done", "b done", "closed", "status 7"]
    assert [file_text(lab, f"{base}.{name}") for name in ("a", "b", "root")] == ["1\n2\n", "1\n2\n", "root\n"]
    nothing_left(lab)


@pytest.mark.thorough
def test_survivors_that_die_with_their_cell_are_reported_as_lost(lab: LabUnderTest) -> None:
    base = "/var/tmp/unsaved"
    shell, _ = start(lab, base, "")
    pid = let_root_exit(lab, base, shell)
    kill(lab, "n2", "mig-cell")
    lab.wait_for(lambda: lab.events(HOME, kind="lost", pid=pid), "home reports the loss")
    lab.wait_for(lambda: "closed" in lab.output(HOME, shell), "their pipe ends")
    nothing_left(lab)
