"""The cgroups of the guest's process at home, called its *unit*: a systemd service, scope or slice, or the job of a batch queue."""

from __future__ import annotations

import contextlib
import os
import zlib
from collections.abc import Callable
from dataclasses import field
from pathlib import Path

from mig.errors import CannotMove
from mig.kernel import cgroup_limits, hierarchies, pidfd, procfs
from mig.kernel.cgroup import Cgroup
from mig.kernel.cgroup_limits import Limits
from mig.kernel.hierarchies import Membership
from mig.messages.message import Message
from mig.messages.units import Cgroups, Unit
from mig.network.shared_scan import SharedScan, last_beat
from mig.paths import AGE_GROUP
from mig.records import record
from mig.tasks import beat

FROZEN = "its cgroup at home is frozen (systemctl thaw)"
"""The reason shown for a guest that is stalled because its unit is frozen."""
_SCAN_FILES = 8


@record(frozen=True, kw_only=True)
class Placement(Message):
    """The cgroups and limits of a job at home, as stored with its checkpoints."""

    boot: str = ""
    inodes: dict[str, int] = field(default_factory=dict)
    """The inode of each cgroup's directory, by path. A unit that was restarted under the same name has other inodes."""
    limits: Limits = field(default_factory=Limits)

    @classmethod
    def of(cls, pid: int) -> Placement:
        """Return the placement of a running process. Raises ``OSError``."""
        groups = hierarchies.of(pid)
        return cls(boot=pidfd.boot_id(), inodes={str(g.path): g.path.stat().st_ino for g in groups}, limits=cgroup_limits.read(groups))

    def still_there(self) -> list[Path]:
        """Return the job's cgroups if all still exist and contain processes, else an empty list. systemd is about to remove an empty
        unit.
        """
        with contextlib.suppress(FileNotFoundError):
            if self.boot == pidfd.boot_id() and all(Path(p).stat().st_ino == inode for p, inode in self.inodes.items()):
                groups = [Path(p) for p in self.inodes]
                return groups if all(Cgroup(g).procs() for g in groups if (g / "cgroup.controllers").exists()) else []
        return []


def cgroups(pid: int) -> Cgroups:
    """Return the cgroups in which a cell at home places the guest of deputy ``pid``. Raises ``ProcessLookupError``."""
    groups = hierarchies.of(pid)
    v2, cpu = hierarchies.find(groups), hierarchies.find(groups, "cpu")
    v1 = [str(g.path) for g in groups if g.controllers and g is not cpu]
    return Cgroups(v2=str(v2.path) if v2 and v2.upwards() else "", v1=v1, v1_cpu=str(cpu.path) if cpu else "")


def state(pid: int) -> Unit:
    """Return the limits of the process's unit and whether it is frozen; no limits once the process or its cgroup is gone."""
    return _state_of(_groups(pid))


def _groups(pid: int) -> list[Membership]:
    try:
        return hierarchies.of(pid)
    except ProcessLookupError:
        return []


def _state_of(groups: list[Membership]) -> Unit:
    with contextlib.suppress(FileNotFoundError):
        return Unit(limits=cgroup_limits.read(groups), frozen=hierarchies.frozen(groups))
    return Unit(limits=Limits())


class _UnitReader:
    """Reads the state of the unit with these ``groups``, in turns with the agents of its other guests."""

    def __init__(self, groups: list[Membership]) -> None:
        self.groups, self._state = groups, Unit(limits=Limits())
        self._name = os.fsencode("\0".join(str(g.path) for g in groups))
        self._scan = SharedScan(f"unit-{zlib.crc32(self._name) % _SCAN_FILES}")

    def read(self) -> Unit:
        if not self._scan.is_confirmed(last_beat(1)):
            _, self._state = self._scan.run(lambda: (self._name, _state_of(self.groups)))
        return self._state


async def follow(pid: Callable[[], int], epoch: Callable[[], int], tell: Callable[[Unit], None]) -> None:
    """Send the unit's state to each new keeper, and again whenever it changes. Runs until cancelled."""
    told, reader = None, None
    while True:
        if epoch():
            groups = _groups(pid())
            if reader is None or reader.groups != groups:
                reader = _UnitReader(groups)
            if (now := (epoch(), reader.read())) != told:
                told = now
                tell(now[1])
        await beat(1)


def check_thawed(pid: int, what: str) -> None:
    """Raise :class:`CannotMove` with the message ``what`` if the process's unit is frozen, because CRIU cannot work in it."""
    with contextlib.suppress(ProcessLookupError, FileNotFoundError):
        if hierarchies.frozen(hierarchies.of(pid)):
            raise CannotMove(what, reasons=[FROZEN])


def reasons_against_move(pid: int, rss: int, *, stays: bool) -> list[str]:
    """Return why the tree of ``pid`` cannot become a guest and remain in its unit. ``stays``: its cell is at home, beside the original."""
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
    """Return the process's cgroups, except the one for a CPU share by age, into which a job's processes are moved one by one."""
    return {g.path for g in hierarchies.of(pid) if not g.path.name.startswith(AGE_GROUP)}
