"""A resumed job's children do not get the PIDs of its earlier ones, after which they may have named files."""

import pytest

from mig.checkpoints import disk
from tests.faults.conftest import HOME
from tests.support.faults.checkpointed_job import restart_home
from tests.support.faults.script_job import Script

PARTS = """
work() { for i in $(seq 400); do (echo $1 > part.$BASHPID); done; }
work a; : > idle
until [[ -e resumed ]]; do :; done  # without a child, whose PID a restart would skip
work b; cat part.* | wc -l > result
"""


@pytest.mark.long
def test_after_a_reboot_it_does_not_overwrite_its_own_files(own_lab):
    lab = own_lab("--set", "auto=none")
    job = Script(lab, "parts", PARTS, "-N", "n2")
    directory = lab.path(HOME, job.directory)
    lab.wait_for((directory / "idle").exists, "the first half is done")
    job.save()
    (kept,) = map(disk.CheckpointDir, lab.path(HOME, str(disk.DIRECTORY)).glob("[0-9]*"))
    state, pids = kept.state(kept.numbers()[-1]), [int(part.suffix[1:]) for part in directory.glob("part.*")]
    restart_home(lab)
    job.sh(": > resumed")
    result = lab.path(HOME, f"{job.directory}/result")
    assert lab.wait_for(lambda: result.exists() and result.read_text(), "the job has finished") == "800\n"
    assert all(any(first <= pid <= last for first, last in state.pid_ranges) for pid in pids)
