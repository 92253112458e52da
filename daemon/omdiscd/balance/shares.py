"""CPU weights by age (:mod:`mig.economy.shares`): jobs and guests that have used much CPU time yield to younger ones.

A job that is old enough gets its own cgroup, whose weight falls with its CPU time. Young jobs, and processes that are not jobs, are left
alone. With cgroup v1 (hybrid machines, containers), ``cpu.shares`` is set in a child of the job's group. With cgroup v2, ``cpu.weight``
is set in a sibling, because a group with processes cannot have weighted children; a job that would thereby escape a systemd unit or a
limit gets no group. If neither is available, nothing is done and a warning is logged once.
"""

from __future__ import annotations

import contextlib
import logging
import os
from collections.abc import Callable
from dataclasses import replace
from pathlib import Path

from mig import paths
from mig.economy.shares import share
from mig.kernel import cgroup, cgroup_limits, hierarchies, mounts
from mig.kernel.cgroup import Cgroup
from mig.kernel.hierarchies import Membership
from mig.records import record
from omdiscd.guests.registry import Guests
from omdiscd.load.resources import own_cgroup
from omdiscd.load.sampler import Sampler
from omdiscd.moves.jobs import Jobs

log = logging.getLogger(__name__)

PREFIX = paths.AGE_GROUP
_V2, _V1 = 100, 1024
"""The default cgroup weights of v2 and v1."""


@record(frozen=True)
class TargetWeight:
    """A target weight: the processes ``pids`` of job or guest ``root`` together get the fraction ``part`` of a new job's weight."""

    root: int
    pids: tuple[int, ...]
    part: float
    guest: bool


class Shares:
    """The manager of the age cgroups. :meth:`wanted` reads the event loop's state; :meth:`apply` writes files and may run in a thread."""

    def __init__(self, jobs: Jobs, guests: Guests, sampler: Sampler) -> None:
        self.jobs, self.guests, self.sampler = jobs, guests, sampler
        self.guest_weight: Callable[[int], float] = lambda count: float(_V2)
        """Returns the cgroup v2 weight of a new guest, given the number of guests on this node."""
        self._v1 = own_cgroup("cpu") or _v1_root()
        existing = Cgroup(top).subtree() if (top := _v1_root()) is not None else []
        self._groups = {group for group in existing if group.name.startswith(PREFIX)}
        self._warned = False

    @property
    def used(self) -> bool:
        """Return whether any age cgroup exists, possibly of a job that has exited."""
        return bool(self._groups)

    def wanted(self) -> list[TargetWeight]:
        """Return the target weights of all local jobs and guests that are old enough to be throttled."""
        table, me = self.sampler.table, self.sampler.info.name
        away = {a.state.pid for a in self.guests.agents() if a.state and (a.state.where != me or a.state.state != "running")}
        states = [k.state for k in self.guests.keepers() if k.state]
        here = {s.host_pid: s.home for s in states if s.host_pid and s.state == "running"}
        roots = {p: home != me for p, home in here.items()} | {p: False for p in self.jobs.table if p not in away}
        out = []
        for root, guest in roots.items():
            tree = [p for p in (root, *table.below(root)) if p in table.processes and (p == root or p not in roots)]
            cpu_s = sum(table.processes[p].cpu_s for p in tree)
            if tree and (part := share(cpu_s)) < 1.0:
                out.append(TargetWeight(root, tuple(tree), part * max(1.0, sum(table.processes[p].runnable for p in tree)), guest))
        return out

    def apply(self, wanted: list[TargetWeight]) -> None:
        """Write the weights to the cgroups, and remove the groups of jobs that have exited."""
        used: set[Path] = set()
        for w in wanted:
            try:
                if (group := self._set(w, len(wanted))) is not None:
                    used.add(group)
            except ProcessLookupError:
                continue  # ended meanwhile
            except OSError as e:
                if not self._warned:
                    self._warned = True
                    log.warning("CPU shares by age are not applied: %s: %s", e.filename, e.strerror)
        for group in self._groups - used:
            with contextlib.suppress(OSError):  # not empty yet: retry next time
                group.rmdir()
        self._groups = {g for g in self._groups | used if g.exists()}

    def _set(self, w: TargetWeight, count: int) -> Path | None:
        # a group does not inherit what nice(1) took from its members
        w = replace(w, part=w.part / 1.25 ** os.getpriority(os.PRIO_PROCESS, w.root))
        if self._v1 is not None:
            if (parent := hierarchies.find(hierarchies.of(w.root), "cpu")) is None:
                return None
            group = parent.path / f"{PREFIX}{w.root}"
            group.mkdir(exist_ok=True)
            _put(group / "cpu.shares", str(max(2, round(_V1 * w.part))))
            _move_into(group, tuple(set(w.pids).intersection(Cgroup(parent.path).procs())))
            return group
        own = cgroup.of(w.root)
        if own.parent.name.startswith(paths.CELL_GROUP):
            # A cell has its own cgroup, and its processes must stay there to be frozen with it. An idle cgroup has no weight.
            if (own.parent / "cpu.idle").exists() and (own.parent / "cpu.idle").read_text().strip() == "1":
                return None
            whole = self.guest_weight(count) if w.guest else _V2
            _put(own.parent / "cpu.weight", str(min(10000, max(1, round(whole * w.part)))))
            return None
        if own == cgroup.root() or own.name.startswith((paths.CAPTURED_GROUP, paths.HOME_GROUP)) or _must_stay(own):
            return None
        group = own if own.name == f"{PREFIX}{w.root}" else own.parent / f"{PREFIX}{w.root}"
        if not group.exists():
            controllers = own.parent / "cgroup.subtree_control"
            if "cpu" not in controllers.read_text().split():
                controllers.write_text("+cpu")
            group.mkdir()
        _put(group / "cpu.weight", str(min(10000, max(1, round(_V2 * w.part)))))
        _move_into(group, w.pids)
        return group


def _must_stay(own: Path) -> bool:
    """Return whether a job must stay in the v2 cgroup ``own``, because it belongs to a systemd unit or has limits."""
    if any(name.endswith((".scope", ".service")) for name in own.relative_to(cgroup.root()).parts):
        return True
    return bool(cgroup_limits.read([Membership((), own.parent, own)]).controllers)


def _move_into(group: Path, pids: tuple[int, ...]) -> None:
    inside = set((group / "cgroup.procs").read_text().split())
    for p in pids:
        if str(p) not in inside:
            with contextlib.suppress(ProcessLookupError):
                _put(group / "cgroup.procs", str(p))


def _put(path: Path, text: str) -> None:
    path.write_text(text)


def _v1_root() -> Path | None:
    """Return the mount point of the v1 cpu hierarchy, or None. Used when omdiscd is in that hierarchy's root group."""
    found = mounts.v1_cpu()
    return Path(found.where) if found else None
