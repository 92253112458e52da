"""How much CPU guests get beside this node's own work: by cgroup, so that nothing of it is in the process when it moves on.

A nice value or SCHED_IDLE of the process itself would be dumped and restored elsewhere, and means nothing between two cgroups.  cgroup v2:
the weight of each cell, together that of one process of nice ``guest_nice``.  v1 (hybrid machines, containers): one group for all guests.
Where neither is to be had guests share as everybody does, and ``mosctl pool`` says so.

A guest that is just moving gets more than an equal share for that second: CRIU dumps it from inside, and on a machine that its owner keeps
busy it would otherwise not get away.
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
"""Three times an equal share.  Seen without: 64 MiB on a node of 0.6 CPUs with four busy loops of its owner's, at idle priority the move
was rolled back after 7 s, again and again."""
_V1_LEAST = 2  # cpu.shares
AGAIN = 60.0
"""Seconds after which the cpu controller is asked for again where it was refused, or taken back: it concerns every group of the machine."""


def weight(nice: int, unit: float) -> float:
    """The kernel's weight of a nice value (1.25 a step, nice 0 = ``unit``)."""
    return unit / 1.25**nice


class GuestShare:
    """``apply`` makes it so for the guests that run here now; cheap when nothing has changed."""

    def __init__(self, guests: Guests, home: str, nice: int) -> None:
        self.guests, self.home, self.nice = guests, home, nice
        self.idle = False
        """Guests run only when nobody else wants the CPU."""
        self.how = ""
        """What is in force, in words; "" without guests."""
        self._done: dict[int, object] = {}
        self._v1 = _v1_group()
        self._ask_at = 0.0
        self._refused = ""

    def unit(self, count: int) -> float:
        """cgroup v2: the weight of one of ``count`` guests, which a share by age may be a part of."""
        return weight(max(0, self.nice), 100) / max(1, count)

    def apply(self) -> None:
        """Set what is not set yet."""
        states = [k.state for k in self.guests.keepers() if k.state and k.state.host_pid and k.state.home != self.home]
        here = {s.host_pid: s.state == "moving" for s in states}
        self._done = {p: d for p, d in self._done.items() if p in here}
        self._tidy(any(here.values()), bool(here))
        leave_alone = self.nice < 0 and not self.idle
        if leave_alone or not here:
            self.how = "as everybody (guest_nice = -1)" if here else ""
        for pid, moving in here.items():
            wanted = (moving, self.idle, self.nice, len(here), self._weights(pid))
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
        """cgroup v2: a number for the weight that its cell has; another one when the controller was taken from all groups and given again,
        with which each has an ordinary weight.  0: none."""
        if self._v1 is None:
            with contextlib.suppress(OSError):
                return (cgroup.of(pid).parent / "cpu.weight").stat().st_ino
        return 0

    def _give_weights(self, cell: Path) -> bool:
        """cgroup v2: whether cells have weights."""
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
        """Whether that is all that can be done."""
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
            for p in Cgroup(guest).procs():  # what they fork is born there
                with contextlib.suppress(ProcessLookupError):
                    if not _is_inside(p, group.name):
                        _put(group / "cgroup.procs", str(p))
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


def _put(path: Path, text: str) -> None:
    path.write_text(text)


def _is_inside(pid: int, group: str) -> bool:
    """Whether it is in this v1 group, or in one below: somebody may divide further what guests get."""
    return any(group in where.split("/") for controllers, where in cgroup.memberships(pid) if "cpu" in controllers)


def _v1_group() -> Path | None:
    """The group of this node in the v1 cpu hierarchy, below which our guests' lie; None where there is none."""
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
