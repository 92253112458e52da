"""The unit of a guest: the cgroups of its process at home, which may be a service, scope or slice of systemd, or a job of a batch queue."""

from __future__ import annotations

import contextlib
from collections.abc import Callable
from dataclasses import field
from pathlib import Path

from mig.errors import CannotMove
from mig.kernel import cgroup_limits, hierarchies, pidfd, procfs
from mig.kernel.cgroup import Cgroup
from mig.kernel.cgroup_limits import Limits
from mig.messages.message import Message
from mig.messages.units import Cgroups, Unit
from mig.paths import AGE_GROUP
from mig.records import record
from mig.tasks import beat

FROZEN = "its cgroup at home is frozen (systemctl thaw)"


@record(frozen=True, kw_only=True)
class Placement(Message):
    """Where a job was, as it is stored with its checkpoints."""

    boot: str = ""
    inodes: dict[str, int] = field(default_factory=dict)
    """Of each group's directory: a unit that is started again under the same name is another one."""
    limits: Limits = field(default_factory=Limits)

    @classmethod
    def of(cls, pid: int) -> Placement:
        """Raises ``OSError``."""
        groups = hierarchies.of(pid)
        return cls(boot=pidfd.boot_id(), inodes={str(g.path): g.path.stat().st_ino for g in groups}, limits=cgroup_limits.read(groups))

    def still_there(self) -> list[Path]:
        """Its groups; none unless all of them exist and have other processes: systemd is about to end a unit that has none."""
        with contextlib.suppress(FileNotFoundError):
            if self.boot == pidfd.boot_id() and all(Path(p).stat().st_ino == inode for p, inode in self.inodes.items()):
                groups = [Path(p) for p in self.inodes]
                return groups if all(Cgroup(g).procs() for g in groups if (g / "cgroup.controllers").exists()) else []
        return []


def cgroups(pid: int) -> Cgroups:
    """Where a cell at home puts the guest.  Raises ``ProcessLookupError``."""
    groups = hierarchies.of(pid)
    v2, cpu = hierarchies.find(groups), hierarchies.find(groups, "cpu")
    v1 = [str(g.path) for g in groups if g.controllers and g is not cpu]
    return Cgroups(v2=str(v2.path) if v2 and v2.upwards() else "", v1=v1, v1_cpu=str(cpu.path) if cpu else "")


def state(pid: int) -> Unit:
    """Its limits, and whether it is frozen; neither once the process or its group is gone."""
    with contextlib.suppress(ProcessLookupError, FileNotFoundError):
        groups = hierarchies.of(pid)
        return Unit(limits=cgroup_limits.read(groups), frozen=hierarchies.frozen(groups))
    return Unit(limits=Limits())


async def follow(pid: int, epoch: Callable[[], int], tell: Callable[[Unit], None]) -> None:
    """Tell each new keeper the state of the unit, and each change; until cancelled."""
    told = None
    while True:
        if epoch() and (now := (epoch(), state(pid))) != told:
            told = now
            tell(now[1])
        await beat(1)


def check_thawed(pid: int, what: str) -> None:
    """Raises :class:`CannotMove` while the unit is frozen: CRIU cannot work in it."""
    if state(pid).frozen:
        raise CannotMove(what, reasons=[FROZEN])


def reasons_against_move(pid: int, rss: int, *, stays: bool) -> list[str]:
    """Why the tree of ``pid`` cannot become a guest and remain in its unit.  ``stays``: its cell is at home, beside the original."""
    groups, reasons = _places(pid), []
    for member in procfs.tree(pid)[1:]:
        with contextlib.suppress(ProcessLookupError):
            # an exiting process is shown in the root group of each v1 hierarchy
            if (other := _places(member) - groups) and not procfs.stat(member).is_exiting:
                reasons.append(f"its process {member} ({procfs.comm(member)}) is in another cgroup, {min(other)}, which it would leave")
    limits = state(pid).limits
    if stays and limits.memory and 2 * rss > limits.memory + limits.swap:
        reasons.append(
            f"its {rss >> 20} MiB would exist twice for a moment, and its cgroup allows {limits.memory >> 20} MiB: move it to another node"
        )
    return reasons


def _places(pid: int) -> set[Path]:
    """Its groups, without one for a share by age, into which the members of a job are moved one by one."""
    return {g.path for g in hierarchies.of(pid) if not g.path.name.startswith(AGE_GROUP)}
