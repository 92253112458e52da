"""The policies that the simulator compares, and the figures that it takes of each run."""

from __future__ import annotations

from dataclasses import asdict, dataclass

from omdev.sim.bounds import bound
from omdev.sim.workload import WORKLOADS, Workload
from omdev.sim.world import Result, Rules, World

SEEDS = range(32)
"""The published seeds.  The rule was tuned on some of them."""
FRESH = range(1000, 1032)
"""Seeds that were never used for tuning, to check for overfitting. After tuning on them, choose new ones."""
SLOW = 12.5e6
"""The slow link, 100 Mbit/s, in bytes per second."""

ROWS: dict[str, Rules | str] = {
    "none": Rules("none", moves=False),
    "round robin": Rules("roundrobin", placed=True, moves=False),
    "E-PVM, knows all": Rules("epvm", placed=True, moves=False, perfect=True),
    "MOSIX": Rules("mosix", most=1),
    "E-MOSIX": Rules("epvm", most=1, rest=0.0),
    "economy, started at home": Rules("economy"),
    "economy, placed": Rules("economy", placed=True),
    "economy, started at home, shares by age": Rules("economy", by_age=True),
    "economy, placed, shares by age": Rules("economy", placed=True, by_age=True),
    "bound: fluid": "fluid",
    "bound: SRPT, clairvoyant": "srpt",
}
"""Maps each row's name to the rules of a simulated pool or to the kind of a bound."""
KILLED = Rules("roundrobin", placed=True, moves=False, kill=True)
"""The baseline without migration: an owner's login kills the jobs on a desktop, and they restart elsewhere."""


@dataclass(frozen=True)
class Figures:
    """The figures of one run: mean, median and 95th percentile of the slowdown, its mean over the largest 2 % of the jobs, makespan,
    moves per job, lost CPU seconds, and how long owners waited for their machines.
    """

    mean: float
    median: float
    p95: float
    big: float
    makespan: float
    moves: float
    lost: float
    vacated: tuple[float, ...]


def figures(r: Result) -> Figures:
    """Summarize the result of a run."""
    slow = sorted(j.slowdown for j in r.jobs)
    n = len(slow)
    big = sorted(r.jobs, key=lambda j: -sum(p.size for p in j.procs))[: max(1, n // 50)]
    return Figures(
        sum(slow) / n, slow[n // 2], slow[int(0.95 * n)], sum(j.slowdown for j in big) / len(big), max(j.end for j in r.jobs),
        r.moves / n, r.lost, tuple(sorted(r.vacated)),
    )  # fmt: skip


def run(workload: str, row: str, seed: int, bandwidth: float = 0.0) -> dict[str, object]:
    """Simulate one run and return its figures as a plain map, which a worker process can send back."""
    w: Workload = WORKLOADS[workload]
    if bandwidth:
        w = w.slower(bandwidth)
    rules = KILLED if w.owners and row in ("round robin",) else ROWS[row]
    if w.owners and row == "none":
        w = Workload(**{**{f: getattr(w, f) for f in w.__dataclass_fields__}, "owners": False})  # guests never come, so nobody must go
    r = bound(w, seed, rules) if isinstance(rules, str) else World(w, rules, seed).run()
    return asdict(figures(r))


def ideal(workload: str, seed: int) -> float:
    """Return the shortest possible makespan of a burst in seconds: total work divided by total CPU capacity."""
    from omdev.sim.workload import jobs

    w = WORKLOADS[workload]
    sizes = [p.size for j in jobs(w, seed) for p in j.procs]
    return max(sum(sizes) / sum(c * s for c, s, _ in w.pool), max(sizes) / max(s for _, s, _ in w.pool))
