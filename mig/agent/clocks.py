"""The guest's monotonic and boot clocks, as an offset from home's. No I/O; all values are nanoseconds.

The offset is zero until the clocks diverge: home is suspended or rebooted, a host's clock runs faster, or a guard takes over. Each new
cell gets home's clocks plus the offset. So the guest's clocks never go back, and its absolute deadlines stay as near as they were.
"""

from __future__ import annotations

import os

from mig.checkpoints.disk import About, State
from mig.kernel.clocks import Pair

_S = 10**9
_ESTIMATE_MARGIN_S = 5.0
"""Added to an estimated clock: a deadline that comes early does less harm than a clock that goes back."""


def caught_up(ahead: Pair, guest: Pair, home: Pair) -> Pair:
    """Return the offset ``ahead``, raised so that it covers the ``guest``'s clocks, which were read before ``home``'s."""
    return max(ahead[0], guest[0] - home[0]), max(ahead[1], guest[1] - home[1])


def resumed(state: State, about: About, boot: str, home: Pair, wall: float) -> Pair:
    """Return the offset for a job that restarts from a checkpoint under a new home agent.

    ``boot``, ``home`` and ``wall`` are this node's boot id, clocks and wall time now. After a reboot the clocks continue from the
    checkpoint, plus the wall time since then, as if the job had been stopped meanwhile.
    """
    if (state.boot or about.boot) == boot:
        return state.ahead[0], state.ahead[1]
    if state.clocks:
        monotonic, boottime = state.clocks
    else:  # version 0.1 did not record them; the process's start is known by both the boot clock and the wall clock
        monotonic = boottime = int((about.start / os.sysconf("SC_CLK_TCK") + state.taken - about.began + _ESTIMATE_MARGIN_S) * _S)
    passed = max(0, int((wall - state.taken) * _S))
    return monotonic + passed - home[0], boottime + passed - home[1]
