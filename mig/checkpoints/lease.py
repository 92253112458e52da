"""Decides when a guest that can be started again may run, when it is given up, and when another copy may take its place.

:mod:`mig.agent.recovery.supervisor` acts on it at home, :mod:`mig.cell.lease` on the host.  Times are seconds of home's monotonic clock;
``slow`` is
the factor of :mod:`mig.timeouts`.
"""

from __future__ import annotations

from typing import NamedTuple

LEASE_S = 5.0
MARGIN_S = 0.5
"""Beyond the last permission: clocks drift by some milliseconds in a lease, and a keeper looks four times a second."""
SILENT_S = 5.0
"""Since the guest's keeper was heard last, which says something each second."""
DOUBT_S = 15.0
"""For which the destination of a committed move may be silent, before a checkpoint is the quicker way."""


class Permits(NamedTuple):
    """What home has permitted: until when, by the epoch of each cell."""

    until: tuple[tuple[int, float], ...] = ()


def grant(p: Permits, epoch: int, now: float, *, silent_s: float, guard_s: float, slow: float = 1.0) -> tuple[Permits, float]:
    """Until when the copy in that cell may run; ``now``: not at all.  ``silent_s``: since its keeper was heard; ``guard_s``: for how long
    home itself may let the job run."""
    until = now + (max(0.0, min(LEASE_S * slow, guard_s)) if silent_s < LEASE_S / 2 else 0.0)
    good = {e: t for e, t in p.until if t + MARGIN_S > now}
    if until > now:
        good[epoch] = max(until, good.get(epoch, until))
    return Permits(tuple(sorted(good.items()))), until


def ended(p: Permits, epoch: int) -> Permits:
    """The copy in that cell is known to be gone.  The end of a connection does not tell that."""
    return Permits(tuple((e, t) for e, t in p.until if e != epoch))


def may_run(until: float, now: float) -> bool:
    """Whether a copy with that permission does."""
    return now < until


def given_up(*, dead: bool, silent_s: float, doubt_s: float, slow: float = 1.0) -> bool:
    """Whether the guest is started again, in the middle of a move too.

    ``dead``: the pool says so of its host, where perhaps only omdiscd is gone.  ``doubt_s``: since its move is in doubt; 0: it is not.
    """
    return (dead and silent_s > max(SILENT_S, LEASE_S * slow)) or doubt_s > DOUBT_S * slow


def stands_in(p: Permits, now: float) -> float:
    """Seconds until no copy can run any more, if nothing is granted meanwhile."""
    return max([0.0, *(t + MARGIN_S - now for _, t in p.until)])


def stands_after(slow: float = 1.0) -> float:
    """The same from the end of a guest's home agent, which took its :class:`Permits` along."""
    return LEASE_S * slow + MARGIN_S
