"""Fencing by leases: decide when a checkpointed guest may run, when it is declared lost, and when another copy may replace it.

:mod:`mig.agent.recovery.supervisor` applies this at home, :mod:`mig.cell.lease` on the host.  Times are seconds of home's monotonic
clock; ``slow`` is the factor of :mod:`mig.timeouts`.
"""

from __future__ import annotations

from typing import NamedTuple

LEASE_S = 5.0
MARGIN_S = 0.5
"""Seconds to wait beyond a lease's end: clocks drift by some milliseconds, and a keeper checks only four times a second."""
SILENT_S = 5.0
"""Seconds of silence from a keeper, which sends a heartbeat each second, before its guest can be declared lost."""
DOUBT_S = 15.0
"""Seconds for which the destination of a committed move may be silent before restarting from a checkpoint is faster."""


class Leases(NamedTuple):
    """The leases that home has granted: the expiry time for the epoch of each cell."""

    until: tuple[tuple[int, float], ...] = ()


def grant(p: Leases, epoch: int, now: float, *, silent_s: float, guard_s: float, slow: float = 1.0) -> tuple[Leases, float]:
    """Grant a lease to the cell ``epoch``.  Returns the new leases and the expiry time, which is ``now`` if it is denied.

    ``silent_s`` is the time since its keeper's last message; ``guard_s`` is what remains of home's own lease from the guard.
    """
    until = now + (max(0.0, min(LEASE_S * slow, guard_s)) if silent_s < LEASE_S / 2 else 0.0)
    good = {e: t for e, t in p.until if t + MARGIN_S > now}
    if until > now:
        good[epoch] = max(until, good.get(epoch, until))
    return Leases(tuple(sorted(good.items()))), until


def ended(p: Leases, epoch: int) -> Leases:
    """Remove the lease of the cell ``epoch``, whose copy is known to be dead.  A closed connection does not prove that."""
    return Leases(tuple((e, t) for e, t in p.until if e != epoch))


def may_run(until: float, now: float) -> bool:
    """Return whether a lease that expires at ``until`` is still valid."""
    return now < until


def waits_for_guard(guard_s: float, *, host_reports_stall: bool) -> bool:
    """Return whether the guest is frozen because home's lease from the guard, of which ``guard_s`` remain, has run out.

    The host freezes it up to :data:`MARGIN_S` late, or early by the latency of a heartbeat.
    """
    return guard_s < (LEASE_S / 2 if host_reports_stall else -MARGIN_S)


def is_lost(*, dead: bool, silent_s: float, doubt_s: float, slow: float = 1.0) -> bool:
    """Return whether to declare the guest lost and restart it, even in the middle of a move.

    ``dead``: the pool considers its host dead, though perhaps only omdiscd is.  ``doubt_s``: for how long its move has been in doubt, or
    0.
    """
    return (dead and silent_s > max(SILENT_S, LEASE_S * slow)) or doubt_s > DOUBT_S * slow


def remaining_s(p: Leases, now: float) -> float:
    """Return the seconds until all leases have expired, if no new one is granted."""
    return max([0.0, *(t + MARGIN_S - now for _, t in p.until)])


def longest_s(slow: float = 1.0) -> float:
    """Return the seconds after the death of a home agent until any lease that it granted has expired."""
    return LEASE_S * slow + MARGIN_S
