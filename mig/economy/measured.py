"""Estimates the cost of moves from completed ones: bandwidth, pause, helper startup and CPU time, and bytes sent per byte of memory.

Each is an exponential moving average with weight 1/4, initialized from the configuration. Samples are clamped, so that one outlier does
not keep every process at home.
"""

from __future__ import annotations

from dataclasses import dataclass, replace

from mig.economy.judge import Knobs

_WEIGHT = 0.25
_LARGE = 32 << 20
"""Threshold in bytes sent: moves of at least this size update the bandwidth, smaller ones the helpers' startup time."""


@dataclass
class Measured:
    """The current estimates of move costs. ``guess`` has the configured values; ``dirty`` is the bytes sent per byte of memory."""

    guess: Knobs
    freeze_s: float = 0.0
    setup_s: float = 0.0
    move_cpu_s: float = 0.0
    bandwidth: float = 0.0
    dirty: float = 1.0
    moves: int = 0

    def __post_init__(self) -> None:
        self.freeze_s, self.setup_s, self.bandwidth = self.guess.freeze_s, self.guess.setup_s, self.guess.bandwidth
        self.move_cpu_s = self.guess.move_cpu_s

    @property
    def knobs(self) -> Knobs:
        """Return the configured parameters with the measured costs substituted."""
        return replace(
            self.guess, freeze_s=self.freeze_s, setup_s=self.setup_s, move_cpu_s=self.move_cpu_s, bandwidth=self.bandwidth
        )  # fmt: skip

    def learn(self, *, pause_s: float, total_s: float, sent: int, rss: int, cpu_s: float = 0.0) -> None:
        """Update the estimates from a completed move: pause and duration, bytes sent, memory size, and the helpers' CPU seconds (0 if
        unknown).
        """
        if not 0 < total_s < 3600 or pause_s < 0 or sent < 0:
            return
        self.moves += 1
        self.freeze_s = _mean(self.freeze_s, pause_s, 0.02, 5.0)
        if cpu_s > 0:
            self.move_cpu_s = _mean(self.move_cpu_s, cpu_s, 0.05, 20.0)
        if sent < _LARGE:
            self.setup_s = _mean(self.setup_s, total_s - pause_s, 0.05, 10.0)
            return
        self.bandwidth = _mean(self.bandwidth, sent / max(0.05, total_s - self.setup_s), 1e6, 12.5e9)
        if rss:
            self.dirty = _mean(self.dirty, sent / rss, 0.05, 4.0)


def _mean(old: float, new: float, least: float, most: float) -> float:
    return old + _WEIGHT * (min(most, max(least, new)) - old)
