"""Benchmark samples and their statistics. No I/O."""

from __future__ import annotations

import statistics
from collections.abc import Sequence
from dataclasses import dataclass, field

HERE_TO_N2, ONWARD, HOME = "home to n2", "n2 to n3", "n3 to home"
REPEATED = "home to n2, on standby"
"""A first move with the helpers of the same user's previous guest."""
OURS = (HERE_TO_N2, REPEATED, ONWARD, HOME)
CRIU, RUNC = "CRIU dump, copy, restore", "runc checkpoint, copy, restore"
PEERS = (CRIU, RUNC)
LAZY = "CRIU lazy-pages"
"""The name of CRIU's lazy pages as a peer; it is measured only over the gigabit link."""


@dataclass(frozen=True)
class Sample:
    """One move of a process with ``mib`` MiB of memory in round ``round``. Times are in milliseconds.

    ``felt`` is the longest gap in the process's own clock, ``said`` the pause that the mover reports (0 if it does not), ``total`` the
    time from order to answer, ``prepare`` the part of it before the freeze, and ``steps`` the duration of each step.
    """

    what: str
    mib: int
    round: int
    felt: float
    total: float
    said: float = 0.0
    prepare: float = 0.0
    steps: dict[str, float] = field(default_factory=dict)


@dataclass(frozen=True)
class Row:
    """Medians of the samples of one kind and size; ``low`` and ``high`` are the least and greatest ``felt``."""

    what: str
    mib: int
    runs: int
    felt: float
    low: float
    high: float
    said: float
    total: float
    prepare: float
    steps: dict[str, float]


def row(samples: Sequence[Sample]) -> Row:
    """The medians of samples of the same kind and size, at least one."""
    felt = [s.felt for s in samples]
    names = {name: None for s in samples for name in s.steps}
    return Row(
        what=samples[0].what,
        mib=samples[0].mib,
        runs=len(samples),
        felt=statistics.median(felt),
        low=min(felt),
        high=max(felt),
        said=statistics.median(s.said for s in samples),
        total=statistics.median(s.total for s in samples),
        prepare=statistics.median(s.prepare for s in samples),
        steps={name: statistics.median(s.steps.get(name, 0.0) for s in samples) for name in names},
    )


def rows(samples: Sequence[Sample]) -> list[Row]:
    """Return a row for each kind and size in ``samples``, ordered by size and then by kind."""
    found: dict[tuple[int, int], list[Sample]] = {}
    order = (*OURS, *PEERS)
    for s in samples:
        found.setdefault((s.mib, order.index(s.what)), []).append(s)
    return [row(found[key]) for key in sorted(found)]


def ratio(samples: Sequence[Sample], peer: str, mib: int) -> float | None:
    """Return the pause of ``peer`` divided by that of our first move, as the median of per-round ratios; None without a common round.

    Noise affects a whole round, so ratios within a round are more reliable than a ratio of medians.
    """
    ours = {s.round: s.felt for s in samples if s.what == HERE_TO_N2 and s.mib == mib}
    found = [s.felt / ours[s.round] for s in samples if s.what == peer and s.mib == mib and ours.get(s.round)]
    return statistics.median(found) if found else None
