"""``python -m omdev.sim --decay``: tabulates the effect of the setting ``decay``.

Loads are smoothed as in omdiscd: a node uses its local load for itself and reports the advertised load to others. A burst is local work
that shows in the samples for one second.
"""

from __future__ import annotations

from collections.abc import Iterator
from statistics import mean

from omdev.sim import rows
from omdev.sim.workload import WORKLOADS
from omdev.sim.world import Rules, World

DECAYS: tuple[float | None, ...] = (None, 0.0, 0.5, 1.0, 2.0, 4.0)
"""The values that are compared. None disables smoothing, as in the main tables."""
BURSTS = 0.2
"""The probability of a burst, per second and machine."""


def table(seeds: range = range(4)) -> Iterator[str]:
    """Yield the table's lines: mean slowdown, with moves per job in parentheses."""
    yield "| decay | A | A, bursts | H | H, bursts | H, MOSIX, bursts |"
    yield "|---|---:|---:|---:|---:|---:|"
    for d in DECAYS:
        cells = [_cell(w, Rules("economy", decay=d, bursts=b), seeds) for w in ("A", "H") for b in (0.0, BURSTS)]
        cells.append(_cell("H", Rules("mosix", most=1, decay=d, bursts=BURSTS), seeds))
        yield f"| {'loads as they are' if d is None else f'{d:g}'} | {' | '.join(cells)} |"


def _cell(workload: str, rules: Rules, seeds: range) -> str:
    found = [rows.figures(World(WORKLOADS[workload], rules, s).run()) for s in seeds]
    return f"{mean(f.mean for f in found):.2f} ({mean(f.moves for f in found):.2f})"
