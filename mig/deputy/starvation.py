"""Tells a deputy that gets no CPU time from one that is broken. It has its guest's nice value, CPU quota and freezer."""

from __future__ import annotations

import contextlib

from mig import timeouts
from mig.kernel import cgroup, procfs

_ENOUGH_S = 0.2
"""CPU seconds in which a deputy has done whatever it was asked. One that uses more spins, because its calls fail."""


class Starvation:
    """Watches the deputy ``pid`` during one wait for it."""

    def __init__(self, pid: int) -> None:
        self._pid = pid
        self._first_s: float | None = None

    def lasts(self) -> bool:
        """Return whether the deputy is still kept from running: runnable but with little CPU time, paging, traced or frozen."""
        with contextlib.suppress(OSError):  # it has exited, or is outside our cgroup namespace
            if cgroup.Cgroup(cgroup.of(self._pid)).is_freeze_requested():  # first: its state is S until the thaw
                return procfs.state(self._pid) != "Z"
        used_s = procfs.cpu_s_of([self._pid])
        if self._first_s is None:
            self._first_s = used_s
        return procfs.state(self._pid) in ("R", "D", "t") and used_s - self._first_s < _ENOUGH_S * timeouts.factor()
