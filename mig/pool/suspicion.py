"""The suspicion timeout: how long an unresponsive node has to prove that it is alive.

This follows Lifeguard (Dadgar, Phillips, Currey: *Lifeguard: Local Health Awareness for More Accurate Failure Detection*, DSN-W 2018). A
new suspicion has the longest timeout. Each independent confirmation shortens it, and ``EXPECTED`` confirmations reach the shortest. In a
pool too small to supply that many, the shortest applies at once.
"""

from __future__ import annotations

import math
from dataclasses import dataclass

EXPECTED = 2
"""Confirmations after which the suspicion is as short as it gets (memberlist: suspicion multiplier 4, less 2)."""


def duration(confirmations: int, nodes: int, shortest: float, longest: float) -> float:
    """Seconds of suspicion with so many confirmations by others, in a pool of ``nodes``."""
    expected = EXPECTED if nodes - 2 >= EXPECTED else 0
    if not expected:
        return shortest
    share = math.log(confirmations + 1) / math.log(expected + 1)
    return max(shortest, longest - share * (longest - shortest))


@dataclass(slots=True)
class Suspicion:
    """One suspect node: since when, who suspects it, and when its time is over."""

    since: float
    deadline: float
    by: tuple[int, ...]
    own: bool = False  # we asked it in vain ourselves
    told: bool = False  # we were told that it is dead, before its time was over
    stalled: bool = False  # its kernel answers
