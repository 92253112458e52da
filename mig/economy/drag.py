"""Estimates the fraction of its time that a guest loses to I/O with home, from the CPU time of its helpers on the host.

Home's helpers work about as much as the host's, and the guest waits for both. So the loss is twice the helpers' CPU time, relative to
the guest's total.
"""

from __future__ import annotations

from collections import deque
from statistics import fmean

from mig.economy.judge import DRAG_MAX

SAMPLES = 10
"""The number of samples over which the loss must last."""
_NOISE = 0.01
"""CPUs that the helpers of an idle guest may use."""


class DragMeter:
    """The recent samples of one guest."""

    def __init__(self) -> None:
        self._samples: deque[tuple[float, float]] = deque(maxlen=SAMPLES)

    def add(self, helper_cpus: float, threads: float) -> None:
        """Record the CPUs that the helpers have used, and the guest's mean runnable threads, in an interval without a transfer."""
        self._samples.append((helper_cpus, threads))

    @property
    def drag(self) -> float:
        """The lower of the last sample's loss and the mean loss, so that neither a burst nor a phase that is over causes a move."""
        if not self._samples:
            return 0.0
        helper_cpus, threads = map(fmean, zip(*self._samples, strict=True))
        return min(_loss(*self._samples[-1]), _loss(helper_cpus, threads))


def _loss(helper_cpus: float, threads: float) -> float:
    waits = 2 * helper_cpus
    return min(DRAG_MAX, waits / (waits + max(threads, 0.01))) if helper_cpus > _NOISE else 0.0
