"""Decide how many pre-copy rounds are worthwhile, from the amount of memory dirtied since the last round. No I/O.

Each round sends the pages dirtied during the previous one. Rounds shrink as long as the link is faster than the process dirties memory.
When a round is not at least a fifth smaller, pre-copy has reached the working set. That is left for post-copy, or for the pause if no
memory may stay behind.
"""

from __future__ import annotations

from dataclasses import dataclass, field

from mig import timeouts

MAX_ROUNDS = 8
"""The maximum number of pre-copy rounds. Usually they end earlier, when they stop shrinking."""

SHRINK = 0.8
"""A round larger than this fraction of the previous one is not sent, because later ones would not be smaller either."""
SMALL = 1 << 20
"""Bytes that are not worth a round: 9 ms at 1 Gbit/s."""


@dataclass
class Policy:
    """The limits of one pre-copy, and the sizes of its rounds so far.

    No round starts after ``max_seconds``; at 1 Gbit/s the default suffices to send 70 GB once. With ``to_the_end``, all remaining memory
    must be sent during the pause, so rounds continue as long as they shrink at all.
    """

    max_rounds: int = MAX_ROUNDS
    max_seconds: float = field(default_factory=timeouts.ROUNDS)
    to_the_end: bool = False
    sent: list[int] = field(default_factory=list)
    """Bytes of each round that was sent."""
    why: str = ""
    """Why there was no further round."""

    def wants(self, size: int, elapsed: float) -> bool:
        """Whether to send another round, of ``size`` bytes, ``elapsed`` seconds after the first began."""
        if len(self.sent) >= self.max_rounds:
            self.why = f"{len(self.sent)} rounds are the limit"
        elif elapsed >= self.max_seconds:
            self.why = f"{self.max_seconds:g} s are the limit"
        elif self.sent and size < SMALL:
            self.why = "almost no pages are dirty"
        elif self.sent and size > (1.0 if self.to_the_end else SHRINK) * self.sent[-1]:
            self.why = "the dirty set no longer shrinks"
        else:
            self.sent.append(size)
            return True
        return False


@dataclass
class TokenBucket:
    """A token bucket that limits the bytes sent per second. It only computes delays."""

    bytes_per_s: float
    burst: float = 0.05
    """Seconds' worth of data that may be sent at once after an idle period."""
    _full_at: float = 0.0

    def delay(self, size: int, now: float) -> float:
        """Seconds to wait after ``size`` bytes were sent at ``now``; 0 without a bound."""
        if self.bytes_per_s <= 0:
            return 0.0
        self._full_at = max(self._full_at, now - self.burst) + size / self.bytes_per_s
        return max(0.0, self._full_at - now)
