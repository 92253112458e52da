"""The wall clock that a guest sees. No namespace offsets CLOCK_REALTIME, so it is the host's, whereas file times come from home's.

A guest's wall clock must not go back over a move, and its user must learn if it disagrees with home's. All times are nanoseconds.
"""

from __future__ import annotations

import asyncio
import time
from collections.abc import Callable

from mig.messages.home import Notice

_MAX_WAIT_NS = 2_000_000_000
"""The most by which a pause is extended so that the wall clock does not go back."""
_TOLERANCE_NS = 50_000_000
"""The skew that goes unreported. NTP over the internet leaves up to a few tens of milliseconds, and file times lag by up to 10 ms."""
_REMEDY = "run `timedatectl set-ntp true` on all nodes"


async def catch_up(frozen_at: int, node: str) -> list[Notice]:
    """Wait until the clock of this ``node`` has passed ``frozen_at``, the source's time after the freeze, or else return a warning."""
    behind = frozen_at - time.time_ns()
    if behind > _MAX_WAIT_NS:
        what = f"its wall clock went back by {behind / 1e9:.0f} s in its move to {node}"
        return [Notice(kind="clock", text=f"{what}; {_REMEDY}", prints=True)]
    if behind > 0:
        await asyncio.sleep(behind / 1e9)
    return []


def skew(homes: int, sent: int, clock: Callable[[], int]) -> int:
    """Return by how much this node's clock is ahead of home's, which showed ``homes`` at some time since ``clock`` showed ``sent``.

    The result is 0 unless the skew exceeds the tolerance wherever in that round trip home has read its clock.
    """
    now = time.time_ns()
    round_trip = clock() - sent  # second, so that a delay in between counts as an error of the measurement
    estimate = now - round_trip // 2 - homes
    return estimate if homes and abs(estimate) > round_trip // 2 + _TOLERANCE_NS else 0


def describe_skew(ahead: int, node: str, home: str) -> Notice:
    """Return the warning for a guest on a ``node`` whose clock is ``ahead`` of that of its ``home``."""
    amount = f"{abs(ahead) / 1e9:.{0 if abs(ahead) > 10**10 else 2}f} s {'ahead of' if ahead > 0 else 'behind'}"
    what = f"the clock of {node} is {amount} that of {home}, and the guest sees this time, while its files get that of {home}"
    return Notice(kind="clock", text=f"{what}; {_REMEDY}", prints=True)
