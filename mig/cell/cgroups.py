"""Keeps a guest under the cgroup limits of its home.

At home it runs in the groups of its deputy: in v2 in a child group, which the keeper needs for its freezer, in v1 in the groups themselves.
On a host the hard limits of those groups are copied to the guest's group.  They are set once CRIU has left, whose memory and processes
are not the guest's.
"""

from __future__ import annotations

import contextlib
import logging
from pathlib import Path

from mig import paths
from mig.cell.namespaces.cell import Cell
from mig.cell.sentinel import Sentinel
from mig.kernel import cgroup, cgroup_limits, cpu_control, hierarchies
from mig.kernel.cgroup import Cgroup
from mig.kernel.cgroup_limits import Limits
from mig.messages.units import Cgroups

log = logging.getLogger(__name__)


class HomeCgroups:
    """The cgroup placement of a guest that runs at home: inside its deputy's groups (its systemd unit or batch job)."""

    def __init__(self, groups: Cgroups) -> None:
        self._groups = groups
        self.sentinel = Sentinel()

    @property
    def parent(self) -> Path | None:
        """The v2 group under which the guest's group is created, or None for the cell's group if the deputy has no group of its own."""
        return Path(self._groups.v2) if self._groups.v2 else None

    def prepare(self, cell: Cell, uid: int, gid: int) -> None:
        """Start the sentinel and join the deputy's v1 groups. Raises ``OSError``.

        This must precede the restore, because v1 charges memory to the group that allocates it.
        """
        if not (self._groups.v2 or self._groups.v1):
            return
        sentinel = self.sentinel.start(uid, gid)
        guest = cell.guest_cgroup.path
        cell.cgroup.attach(guest.with_name(f"{guest.name}-sentinel")).add(sentinel)
        for path in self._groups.v1:
            _enter([*cell.guest_cgroup.procs(), sentinel], Path(path))

    def restored(self, pids: list[int]) -> None:
        """Move the restored processes into the deputy's v1 CPU group. Raises ``OSError``.

        This happens just before the guest resumes, because a CPU quota would slow the restore down.
        """
        if self._groups.v1_cpu:
            _enter(pids, Path(self._groups.v1_cpu))


class HostCgroups:
    """The cgroups that enforce home's limits on a guest that runs on another node."""

    def __init__(self, cell: Cell, limits: Limits) -> None:
        """Join the memory group now, before the restore: v1 charges memory to the group that allocates it."""
        self._cell, self.limits = cell, limits
        self._groups: dict[str, Path] = {}
        self._written: Limits | None = None
        self._mine = hierarchies.of()
        if limits.memory:
            with contextlib.suppress(OSError):  # enforce() retries and reports the error
                self._group("memory")

    def enforce(self) -> list[str]:
        """Apply :attr:`limits` to the running guest and return the failures. Call this periodically."""
        failures = []
        if self.limits != self._written:
            for controller in dict.fromkeys([*self._groups, *self.limits.controllers]):
                try:
                    cgroup_limits.write(self._group(controller), controller, self.limits)
                except OSError as e:
                    failures.append(f"{controller}: {e.strerror}")
            self._written = None if failures else self.limits
        if (cpu := self._groups.get("cpu")) is not None and cpu != self._cell.guest_cgroup.path:
            _enter(self._outside(cpu), cpu)  # v1: omdiscd takes a guest out for a move, which may have failed
        return failures

    def _outside(self, group: Path) -> list[int]:
        inside = set[int]()
        for below in Cgroup(group).subtree():
            with contextlib.suppress(OSError):  # it was empty, and is removed
                inside.update(Cgroup(below).procs())
        return [p for p in self._cell.guest_cgroup.procs() if p not in inside]

    def _group(self, controller: str) -> Path:
        """Return the guest's group for this controller, creating it on first use. Raises ``OSError``."""
        if controller not in self._groups:
            v1 = hierarchies.find(self._mine, controller)
            self._groups[controller] = self._in_v1(controller, v1.path) if v1 else self._in_v2(controller)
        return self._groups[controller]

    def _in_v1(self, controller: str, parent: Path) -> Path:
        if controller == "cpu":
            parent = (cgroup.work_group() or parent) / paths.GUESTS_GROUP
            parent.mkdir(exist_ok=True)
        group = self._cell.cgroup.attach(parent / self._cell.cgroup.path.name)
        group.capture(self._cell.guest_cgroup.procs)
        return group.path

    def _in_v2(self, controller: str) -> Path:
        top = self._cell.cgroup.path
        for parent in (top.parent, top):
            if controller not in (parent / "cgroup.controllers").read_text().split():
                raise OSError(0, f"this node has no {controller} controller")
            if controller == "cpu" and (why := cpu_control.give(parent)):
                raise OSError(0, why)
            (parent / "cgroup.subtree_control").write_text(f"+{controller}")
        return self._cell.guest_cgroup.path


def _enter(pids: list[int], group: Path) -> None:
    inside = Cgroup(group).procs() if pids else []
    for pid in pids:
        if pid not in inside:
            with contextlib.suppress(ProcessLookupError):
                Cgroup(group).add(pid)
