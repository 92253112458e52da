"""Home's hard limits on a host that has cgroup v2 alone."""

from __future__ import annotations

from pathlib import Path

import pytest

from tests.support.kernel import uml

PROGRAM = """
import os, signal
from pathlib import Path
from types import SimpleNamespace as Plain

from omdiscd.balance.shares import Shares, TargetWeight
from mig.cell.cgroups import HostCgroups
from mig.kernel.cell_group import CellGroup
from mig.kernel import cgroup, cgroup_limits, hierarchies
from mig.kernel.cgroup import Cgroup
from mig.kernel.cgroup_limits import Limits

ROOT = Path("/sys/fs/cgroup")

def process(path):
    pid = os.fork()
    while not pid:
        signal.pause()
    Cgroup(path).create()
    Cgroup(path).add(pid)
    return pid

# limits of a slice and of a scope in it
scope = ROOT / "user.slice/job.scope"
job = process(scope)
for parent in (ROOT, scope.parent):
    (parent / "cgroup.subtree_control").write_text("+memory +pids +cpu")
(scope.parent / "memory.max").write_text("64M")
(scope / "memory.max").write_text("128M")
(scope / "pids.max").write_text("7")
(scope / "cpu.max").write_text("2500 10000")
limits = cgroup_limits.read(hierarchies.of(job))
assert limits == Limits(memory=64 << 20, pids=7, cpus=0.25), limits

# a share by age does not take it out of them
Shares(None, None, None).apply([TargetWeight(job, (job,), 0.5, False)])
assert cgroup.of(job) == scope, cgroup.of(job)

cell = Plain(cgroup=CellGroup(ROOT / "mig-cell-1"), guest_cgroup=Cgroup(ROOT / "mig-cell-1/guest"))
guest = process(cell.guest_cgroup.path)
host = HostCgroups(cell, limits)
for host.limits in (limits, Limits(pids=9), Limits()):
    assert host.enforce() == []
    assert cgroup_limits.read(hierarchies.of(guest)) == host.limits, host.limits

# this machine has no swap space
host.limits = Limits(memory=64 << 20, swap=32 << 20)
assert host.enforce() == [] and cgroup_limits.read(hierarchies.of(guest)) == Limits(memory=96 << 20)

# a kept cgroup has nothing of its last guest
kept = Plain(cgroup=CellGroup(ROOT / "mig-cell-2"), guest_cgroup=Cgroup(ROOT / "mig-cell-2/guest"))
(kept.guest_cgroup.path / "part").mkdir(parents=True)
assert HostCgroups(kept, limits).enforce() == []
kept.cgroup.attach(ROOT / "attached")
kept.guest_cgroup.freeze()
(kept.cgroup.path / "cpu.idle").write_text("1")
kept.cgroup.reset(kept.guest_cgroup)
assert cgroup_limits.read(hierarchies.of(next_guest := process(kept.guest_cgroup.path))) == Limits()
assert len(kept.cgroup.subtree()) == 2 and not (ROOT / "attached").exists() and not kept.guest_cgroup.is_frozen()
assert (kept.cgroup.path / "cpu.weight").read_text().split() == ["100"]
assert HostCgroups(kept, limits).enforce() == [] and cgroup_limits.read(hierarchies.of(next_guest)) == limits
kept.cgroup.kill()

# the end of a cell includes its group in a unit, whoever ends it
at_home = process(cell.cgroup.attach(scope / "mig-home-1").path)
found = CellGroup(ROOT / "mig-cell-1")
found.kill()
found.remove()
assert os.waitpid(at_home, 0)[1] == os.waitpid(guest, 0)[1] == signal.SIGKILL
assert not (scope / "mig-home-1").exists() and Cgroup(scope).procs() == [job]
"""


@pytest.mark.thorough
def test_they_are_read_copied_and_lifted(tmp_path: Path) -> None:
    uml.run(PROGRAM, tmp_path)
