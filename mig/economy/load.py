"""MOSIX's two smoothed loads: the local one on which a node decides, and the one that it advertises.

The local load rises slowly, ``(5 old + 3 new) / 8``, and falls at once, so that a short burst does not push a process away. The
advertised load rises at once and falls slowly, ``(7 old + new) / 8``, so that others do not rush to a node that was idle for an instant.
An arriving process counts as more than one until samples have seen it. (Barak, Shiloh, *A distributed load-balancing policy for a
multicomputer*, Software: Practice and Experience 15(9), 1985; the constants are those of MOSIX for Linux.)
"""

from __future__ import annotations

from mig.records import record

ARRIVAL = 1.30
"""MOSIX's stability factor: the load counted for a process that has just arrived, whose work the samples do not show yet."""


@record()
class TwoLoads:
    """One node's local and advertised load, in runnable threads.

    ``decay`` scales the smoothing of both: 1 is MOSIX's, 0 turns it off, and 2 weighs the past twice as much.
    """

    local: float = 0.0
    advertised: float = 0.0
    stability: float = ARRIVAL
    decay: float = 1.0

    def sample(self, runnable: float) -> None:
        """Feed the mean number of runnable threads over one sampling interval."""
        d = self.decay
        self.local = runnable if runnable < self.local else (5 * d * self.local + 3 * runnable) / (5 * d + 3)
        self.advertised = runnable if runnable > self.advertised else (7 * d * self.advertised + runnable) / (7 * d + 1)

    def arrived(self, threads: float = 1.0) -> None:
        """Add a newly arrived guest with ``threads`` runnable threads to both loads."""
        self.local += self.stability * threads
        self.advertised += self.stability * threads

    def left(self, threads: float = 1.0) -> None:
        """Subtract a departed process's ``threads`` from the local load. The advertised load decays by itself."""
        self.local = max(0.0, self.local - threads)
