"""Forecasts for a process that has not moved yet: the time that its I/O would cost on a host, and its remaining CPU time."""

from __future__ import annotations

import statistics
from collections.abc import Sequence
from typing import NamedTuple

from mig.economy.judge import DRAG_MAX

READ_S, WRITE_S, BYTE_S = 300e-6, 150e-6, 4e-9
"""Extra seconds on a host for each read(2), including the lookups and the open that come with it, each write(2), and each byte."""
TASK_S = 0.03
"""Extra seconds on a host for each task of a pool's worker, which takes a dozen round trips to home's semaphores."""
PER_SYSTEM_S = 60.0
"""Upper bound on the extra seconds for each second that the process spends in the kernel at home."""
NEGLIGIBLE = 0.1
"""Drag below which a forecast counts as none."""
SAMPLES = 3
"""Number of exited processes from which the lifetime of another one with the same name is predicted."""


class Usage(NamedTuple):
    """The cumulative counters of a process tree. ``cpu_s`` includes ``system_s``."""

    cpu_s: float = 0.0
    system_s: float = 0.0
    reads: int = 0
    read_bytes: int = 0
    writes: int = 0
    written_bytes: int = 0

    def since(self, earlier: Usage) -> Usage:
        """Return the growth of each counter. One that has shrunk, because a process left the tree, counts as unchanged."""
        return Usage._make(max(0, now - then) for now, then in zip(self, earlier, strict=True))


def drag(usage: Usage, *, local_reads: bool = False, local_writes: bool = False, is_worker: bool = False) -> float:
    """Return the fraction of its time that a tree with this ``usage`` would lose to I/O with home.

    ``local_reads`` and ``local_writes`` mean that it uses devices such as /dev/zero and /dev/null, which a host provides itself.
    ``is_worker`` means that it shares semaphores with home; each of its tasks then shows as two reads and a write at least.
    """
    reading = 0.0 if local_reads else usage.reads * READ_S + usage.read_bytes * BYTE_S
    writing = 0.0 if local_writes else usage.writes * WRITE_S + usage.written_bytes * BYTE_S
    extra = min(reading + writing, usage.system_s * PER_SYSTEM_S)
    if is_worker:  # a long task may end in any short interval
        extra += max(0, min(usage.reads // 2, usage.writes) - 1) * TASK_S
    lost = extra / (extra + usage.cpu_s) if extra else 0.0
    return min(lost, DRAG_MAX) if lost >= NEGLIGIBLE else 0.0


def remaining(cpu_s: float, lifetimes: Sequence[float]) -> float | None:
    """Return the CPU seconds that remain after ``cpu_s``, given the ``lifetimes`` of processes of the same name.

    Return None if there are too few of them, or if the process has outlived them all.
    """
    longer = [total - cpu_s for total in lifetimes if total > cpu_s]
    return statistics.fmean(longer) if longer and len(lifetimes) >= SAMPLES else None
