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


class InUnit:
    """At home."""

    def __init__(self, groups: Cgroups) -> None:
        self._groups = groups
        self.sentinel = Sentinel()

    @property
    def parent(self) -> Path | None:
        """Where the guest's v2 group is created; None: in the cell's, as the deputy is in no group of its own."""
        return Path(self._groups.v2) if self._groups.v2 else None

    def prepare(self, cell: Cell, uid: int, gid: int) -> None:
        """Before the restore, because v1 charges memory to the group in which it is allocated.  Raises ``OSError``."""
        if not (self._groups.v2 or self._groups.v1):
            return
        sentinel = self.sentinel.start(uid, gid)
        guest = cell.guest_cgroup.path
        cell.cgroup.attach(guest.with_name(f"{guest.name}-sentinel")).add(sentinel)
        for path in self._groups.v1:
            _enter([*cell.guest_cgroup.procs(), sentinel], Path(path))

    def restored(self, pids: list[int]) -> None:
        """Before the guest runs; a CPU quota would have made its pause longer.  Raises ``OSError``."""
        if self._groups.v1_cpu:
            _enter(pids, Path(self._groups.v1_cpu))


class OnHost:
    """On another node."""

    def __init__(self, cell: Cell, limits: Limits) -> None:
        """Before the restore: see :meth:`InUnit.prepare`."""
        self._cell, self.limits = cell, limits
        self._groups: dict[str, Path] = {}
        self._written: Limits | None = None
        self._mine = hierarchies.of()
        if limits.memory:
            with contextlib.suppress(OSError):  # enforce() meets it again, and reports it
                self._group("memory")

    def enforce(self) -> list[str]:
        """Make :attr:`limits` hold for the running guest; returns what cannot be enforced.  To be called again now and then."""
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
        inside = {p for procs in group.rglob("cgroup.procs") for p in Cgroup(procs.parent).procs()}
        return [p for p in self._cell.guest_cgroup.procs() if p not in inside]

    def _group(self, controller: str) -> Path:
        """The group in which the guest is for this controller.  Raises ``OSError``."""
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
