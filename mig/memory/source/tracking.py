"""Select the best dirty page tracker that this kernel supports for pre-copy."""

from __future__ import annotations

import logging
import os
from collections.abc import Sequence

from mig.memory.source import compare_tracker, precopy_rounds, tracker
from mig.memory.source.fingerprints import Fingerprints
from mig.memory.source.precopy import NoTracking, Process, Sink, Tracker
from mig.memory.source.rounds import Policy

log = logging.getLogger(__name__)

WATCHING = "MIG_TRACKING"
"""A variable in omdiscd's environment. The value ``compare`` forces tracking by comparison, as on older kernels."""


def start(
    processes: Sequence[Process], sink: Sink, *,
    limit_bps: int = 0, max_rounds: int = 0, to_the_end: bool = False, known: Fingerprints | None = None,
) -> Tracker:  # fmt: skip
    """Start tracking the dirty pages of ``processes``, and return the tracker.

    ``limit_bps`` is the rate limit in bits per second (0: none). ``max_rounds`` 0 disables pre-copy. With ``to_the_end``, the remaining
    memory is sent during the pause. ``known`` has the fingerprints of pages that the store already has.

    A missing kernel feature is no error: without write tracking, memory is compared; if that fails too, there is no pre-copy and the log
    says why.
    """
    if not max_rounds:
        return NoTracking(known=known)
    policy = Policy(max_rounds=max_rounds, to_the_end=to_the_end)
    why = f"{WATCHING} says so"
    try:
        if os.environ.get(WATCHING) != "compare":
            return tracker.WriteTracker(processes, sink, policy, limit_bps / 8, known)
    except precopy_rounds.CannotTrack as e:
        why = str(e.strerror)
    log.info("pre-copy by comparing: %s", why)
    try:
        return compare_tracker.CompareTracker(processes, sink, policy, limit_bps / 8, known)
    except precopy_rounds.CannotTrack as e:
        log.info("no pre-copy: %s", e.strerror)
        return NoTracking(str(e.strerror), known)
