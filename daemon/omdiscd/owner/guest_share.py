"""Sets the guests' CPU share relative to this node's own work, through cgroups, so that the setting does not travel with a process.

A nice value or SCHED_IDLE would be dumped and restored on the next node, and has no effect between cgroups. With cgroup v2, the cells
together get the weight of one process at nice ``guest_nice``. With v1 (hybrid machines, containers), all guests share one group. If
neither is available, guests compete like any other process, and ``mosctl pool`` says so.

A moving guest briefly gets more than an equal share: CRIU dumps it from inside, so it could not otherwise leave a busy machine.
"""

from __future__ import annotations

import contextlib
import logging
import time
from pathlib import Path

from mig import paths
from mig.kernel import cgroup, cpu_control, mounts
from mig.kernel.cgroup import Cgroup
from omdiscd.guests.registry import Guests

log = logging.getLogger(__name__)

GROUP, MOVING = paths.GUESTS_GROUP, "mig-moving"
_MOVING_NICE = -5
"""Nice value of a moving guest: three times an equal share. At idle priority, a move of 64 MiB from a node with 0.6 CPUs and four busy
loops was rolled back after 7 s on every attempt.
"""
_V1_LEAST = 2  # cpu.shares
_SWEEPS = 3
AGAIN = 60.0
"""Seconds before enabling the cpu controller is retried after it was refused or revoked. Enabling it affects every cgroup on the
machine.
"""


def weight(nice: int, unit: float) -> float:
    """Return the scheduler weight of a nice value: ``unit`` at nice 0, divided by 1.25 for each step."""
    return unit / 1.25**nice


class GuestShare:
    """The manager of the CPU weights of the guests on this node."""

    def __init__(self, guests: Guests, home: str, nice: int) -> None:
        self.guests, self.home, self.nice = guests, home, nice
        self.idle = False
        """Whether guests run only when no other process wants the CPU."""
        self.how = ""
        """A description of the policy in effect, or "" if there are no guests."""
        self._done: dict[int, object] = {}
        self._v1 = _v1_group()
        self._ask_at = 0.0
        self._refused = ""

    def unit(self, count: int) -> float:
        """Return the cgroup v2 weight of each of ``count`` guests, before any reduction for age."""
        return weight(max(0, self.nice), 100) / max(1, count)

    def apply(self) -> None:
        """Bring the cgroup weights of all guests up to date. This is cheap when nothing has changed."""
        states = [k.state for k in self.guests.keepers() if k.state and k.state.host_pid and k.state.home != self.home]
        here = {s.host_pid: s.state == "moving" for s in states}
        self._done = {p: d for p, d in self._done.items() if p in here}
        self._tidy(any(here.values()), bool(here))
        leave_alone = self.nice < 0 and not self.idle
        if leave_alone or not here:
            self.how = "as everybody (guest_nice = -1)" if here else ""
        for pid, moving in here.items():
            wanted = (moving, self.idle, self.nice, len(here) if self._v1 is None else 0, self._weights(pid))
            if self._done.get(pid) != wanted and not (leave_alone and pid not in self._done):
                try:
                    if self._set(pid, len(here), moving):
                        self._done[pid] = wanted
                except ProcessLookupError:
                    continue  # it has ended
                except OSError as e:
                    self._done[pid] = wanted
                    self.how = f"as everybody: {e.filename}: {e.strerror}"
                    log.warning("guests keep their usual share of the CPU: %s: %s", e.filename, e.strerror)

    def _tidy(self, moving: bool, here: bool) -> None:
        for name, used in ((MOVING, moving), (GROUP, here)):
            if self._v1 is not None and not used and (group := self._v1 / name).is_dir():
                with contextlib.suppress(OSError):
                    group.rmdir()  # a guest that is just ending holds it for a moment

    def _weights(self, pid: int) -> int:
        """Return the inode of the v2 ``cpu.weight`` file of the cell of ``pid``, or 0 if there is none.

        The inode changes when the cpu controller is disabled and enabled again, which resets all weights.
        """
        if self._v1 is None:
            with contextlib.suppress(OSError):
                return (cgroup.of(pid).parent / "cpu.weight").stat().st_ino
        return 0

    def _give_weights(self, cell: Path) -> bool:
        """Enable the v2 cpu controller for ``cell`` if needed, and return whether it is enabled."""
        if (cell / "cpu.weight").exists():
            return True
        if time.monotonic() >= self._ask_at:
            self._ask_at = time.monotonic() + AGAIN
            why = cpu_control.give(cell.parent)
            if why and why != self._refused:
                log.warning("guests share the CPU as everybody does: %s", why)
            self._refused = why
        return (cell / "cpu.weight").exists()

    def _set(self, pid: int, count: int, moving: bool) -> bool:
        """Set the CPU weight of guest ``pid``. Return False if this must be retried because the cpu controller is unavailable."""
        guest = cgroup.of(pid)
        cell = guest.parent
        if not cell.name.startswith(paths.CELL_GROUP):
            return True  # it has just left its cell: what is in that group is not ours
        idle = self.idle and not moving
        nice = _MOVING_NICE if moving else max(0, self.nice)
        if self._v1 is not None:
            group = self._v1 / (MOVING if moving else GROUP)
            group.mkdir(exist_ok=True)
            if (group / "cpu.idle").exists():
                _put(group / "cpu.idle", "1" if idle else "0")
            if not idle or not (group / "cpu.idle").exists():
                _put(group / "cpu.shares", str(_V1_LEAST if idle else round(weight(nice, 1024))))
            _gather(Cgroup(guest), group)
        elif self._give_weights(cell):
            _put(cell / "cpu.idle", "1" if idle else "0")
            if not idle:
                _put(cell / "cpu.weight", str(max(1, round(weight(nice, 100) if moving else self.unit(count)))))
        else:
            self.how = f"as everybody: {self._refused}" if self._refused else "as everybody for the moment"
            return False
        if not moving:
            self.how = "idle priority" if idle else f"nice {nice} together"
        return True


def _gather(guest: Cgroup, group: Path) -> None:
    """Move a guest's processes into a v1 group, including those that are forked meanwhile. Later ones inherit it."""
    for _ in range(_SWEEPS):
        has_moved = False
        for p in guest.procs():
            with contextlib.suppress(ProcessLookupError):
                if not _is_inside(p, group.name):
                    has_moved = True
                    _put(group / "cgroup.procs", str(p))
        if not has_moved:
            return


def _put(path: Path, text: str) -> None:
    path.write_text(text)


def _is_inside(pid: int, group: str) -> bool:
    """Return whether ``pid`` is in the v1 cpu cgroup named ``group`` or below it; the guests' share may be subdivided."""
    return any(group in where.split("/") for controllers, where in cgroup.memberships(pid) if "cpu" in controllers)


def _v1_group() -> Path | None:
    """Return this node's v1 cpu cgroup, under which the guests' groups are created, or None if there is none."""
    if (work := cgroup.work_group()) is not None:
        return work
    mine = ""
    for controllers, group in cgroup.memberships():
        if "cpu" in controllers:
            mine = group
    if not mine or mine.startswith("/.."):
        return None
    found = mounts.v1_cpu()
    return Path(found.where + mine.rstrip("/")) if found else None
