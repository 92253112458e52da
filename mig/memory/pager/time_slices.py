"""Time slicing for the pager's background work, because the pager has a higher priority than its guest.

The pager must get a CPU at once when the guest faults. At that priority it also installs pre-copied pages, half a second of work for
each gigabyte. Without breaks, that stalls the guest for 100 ms at a time when all CPUs are busy.
"""

from __future__ import annotations

import os
import time
from collections.abc import Callable

TURN = 0.001
"""The length in seconds of a time slice, and of the break after it. epoll's resolution is one millisecond."""


class CpuContention:
    """A callable that checks whether this machine has more runnable threads than CPUs."""

    def __init__(self) -> None:
        self._fd = os.open("/proc/loadavg", os.O_RDONLY | os.O_CLOEXEC)
        self._cpus = os.cpu_count() or 1

    def __call__(self) -> bool:
        """Return whether the CPUs are oversubscribed right now. Costs 2 us."""
        running = os.pread(self._fd, 128, 0).split()[3].partition(b"/")[0]
        return int(running) > self._cpus


class TimeSlicer:
    """A pacer that inserts breaks between slices of work while the CPUs are oversubscribed. ``crowded`` and ``clock`` are for tests."""

    def __init__(self, crowded: Callable[[], bool] | None = None, clock: Callable[[], float] = time.monotonic) -> None:
        self._crowded, self._clock = crowded or CpuContention(), clock
        self._since = 0.0

    def rest(self) -> float:
        """Return the seconds to pause before more work: 0 if the time slice is not over or a CPU is free."""
        now = self._clock()
        if now - self._since < TURN:
            return 0.0
        pause = TURN if self._crowded() else 0.0
        self._since = now + pause
        return pause
