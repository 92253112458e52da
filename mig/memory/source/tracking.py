"""Which tracker finds out what a process writes during pre-copy: the best one that this kernel has."""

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
"""Environment of omdiscd: ``compare`` finds out what was written as on a kernel that does not tell."""


def start(
    processes: Sequence[Process], sink: Sink, *,
    limit_bps: int = 0, max_rounds: int = 0, to_the_end: bool = False, known: Fingerprints | None = None,
) -> Tracker:  # fmt: skip
    """Begin to track ``processes``.  ``limit_bps``: bits a second at the most, 0 without bound; ``max_rounds``: 0 for no pre-copy;
    ``to_the_end``: what stays behind travels inside the freeze; ``known``: what the store has already.

    Never fails for lack of a trick: where the kernel does not tell what was written, memory is read and compared; where that is impossible
    too there is no pre-copy, and the log says why.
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
        return compare_tracker.Comparer(processes, sink, policy, limit_bps / 8, known)
    except precopy_rounds.CannotTrack as e:
        log.info("no pre-copy: %s", e.strerror)
        return NoTracking(str(e.strerror), known)
