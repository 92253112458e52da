"""The cost-benefit test for moving one process to one target.

A process moves if the pool gains: ``saved > added * (1 + epsilon)``, where both are price differences, and the gain over the process's
remaining life exceeds the cost of the move. The gain that its age alone supports must also exceed the delay that the move's helpers
cause at both ends. The process's own speed is part of the sum, not a separate test: one of five processes on four fast CPUs may move to
an idle node that is slightly slower for it, because the other four gain more. A separate test would leave fast machines crowded.

A process that has used t seconds of CPU is expected to need t more (Harchol-Balter & Downey, *Exploiting process lifetime distributions
for dynamic load balancing*, ACM TOCS 15(3), 1997), plus :data:`NEW_S` regardless of its age. A load gap does not last forever either
(:mod:`mig.economy.gaps`), so the gain is computed over the shorter of the two times.
"""

from __future__ import annotations

import math
from dataclasses import dataclass, field

from mig.economy.gaps import lasts
from mig.economy.price import NodeView, price_at, rate_at

LINE = 2.0
"""Process-seconds that one second of transfer costs other processes: one for the network, and one for the memory occupied at both ends.
Without this term, some mixes of large jobs finished later at 100 Mbit/s than with no moves at all.
"""
NEW_S = 4.0
"""CPU seconds that a new job is expected to need. CPU shares by age begin to fall at the same point
(:data:`mig.economy.shares.YOUNG_S`).
"""
DRAG_MAX = 0.9
"""Upper bound on the fraction of its time that a process is assumed to lose to I/O with home."""


@dataclass(frozen=True, slots=True)
class Knobs:
    """The settings of :class:`mig.config.Config` that tune the cost model; they are documented there."""

    epsilon_home: float = 0.5
    epsilon_placed: float = 1.0
    freeze_s: float = 0.1
    setup_s: float = 0.5
    move_cpu_s: float = 0.3
    transfer_cpu: float = 0.1
    bandwidth: float = 125e6
    mem_reserve: int = 0
    stability: float = 1.30


@dataclass(frozen=True, slots=True)
class Candidate:
    """A process that could move: CPU seconds used, bytes in memory, mean number of runnable threads of its tree."""

    pid: int
    comm: str
    cpu_s: float
    rss: int
    threads: float = 1.0
    placed: bool = False  # its node was chosen at the start
    only: frozenset[str] = field(default_factory=frozenset)  # names of the nodes it may go to; empty: any
    busy: float = 1.0  # CPUs that it used over the last interval
    home: str = ""  # name of its home node
    drag: float = 0.0  # share of its time that it loses, or would lose, to I/O that goes home while it is elsewhere
    dirty: float = 1.0  # bytes that a move sends, for each byte of its memory
    remaining_s: float | None = None  # CPU seconds left, if recent processes of its name predict that

    @property
    def k(self) -> float:
        """Return the thread count used in prices: rounded, and at least 1, even for a process that was sampled while starting."""
        return float(round(self.threads)) if self.threads >= 1.5 else 1.0


@dataclass(frozen=True, slots=True)
class Verdict:
    """The result of the cost-benefit test of one move.

    * ``gain``: the pool's net gain in process-seconds; ``sure``: the same, counting only the remaining life that the process's age
      supports.
    * ``cost``: the move's cost in process-seconds; ``send_s``: its transfer time.
    * ``saved``, ``added``: how much the price falls here and rises on the target.
    * ``held_up``: the process-seconds by which the move's helpers delay both nodes.
    * ``r_here``, ``r_there``: the speed of each of the process's threads, in standard CPUs.
    * ``why_not``: "" if the move pays, else the test that failed: room | gain | price | helpers.
    """

    pays: bool
    gain: float
    cost: float
    send_s: float
    saved: float
    added: float
    r_here: float
    r_there: float
    epsilon: float
    why_not: str = ""
    held_up: float = 0.0
    sure: float = 0.0


def expected_rest(c: Candidate) -> float:
    """Return the CPU seconds that each thread of ``c`` is expected to need still: its share of the time used so far plus :data:`NEW_S`.

    A forecast from other processes can only lower that.
    """
    return min(c.cpu_s + NEW_S, math.inf if c.remaining_s is None else c.remaining_s) / c.k


def drag_at(c: Candidate, node: str) -> float:
    """Return the fraction of its time that ``c`` would lose to I/O with home when running on ``node``; 0 at home."""
    return 0.0 if not c.drag or node == c.home else min(c.drag, DRAG_MAX)


def judge(me: NodeView, target: NodeView, c: Candidate, knobs: Knobs, nodes: int, *, active: int = 0, lasted: float = math.inf) -> Verdict:
    """Decide whether moving process ``c`` from ``me`` to ``target`` pays.

    ``nodes`` is the size of the pool, ``active`` the number of transfers that share this node's link, and ``lasted`` the seconds for
    which the target has been cheaper (infinity assumes a permanent gap).

    The price sums the time that each process on a node needs for a unit of work. A guest that waits for I/O from home gets less done
    with its CPU share, so it costs more away from home, which pulls it back. Half of that wait is CPU time at home, so
    leaving home frees less of it.
    """
    k, mem = c.k, c.rss
    k_here = max(me.k, k)  # our smoothed load lags behind what we know: the process itself runs here
    r_here, r_there = rate_at(me, k_here, me.used), rate_at(target, target.k + k, target.used + mem)
    s = price_at(me, k_here, me.used, nodes) - price_at(me, k_here - k, max(0, me.used - mem), nodes)
    a = price_at(target, target.k + k, target.used + mem, nodes) - price_at(target, target.k, target.used, nodes)
    if c.drag:
        slow_here, slow_there = 1 - drag_at(c, me.name), 1 - drag_at(c, target.name)
        if me.name == c.home:
            s *= max(0.0, 1 - (1 / slow_there - 1) / 2)
        s += k * (1 / slow_here - 1) / r_here
        a += k * (1 / slow_there - 1) / r_there
        r_here, r_there = r_here * slow_here, r_there * slow_there
    send_s = mem * c.dirty / (knobs.bandwidth / (active + 1))
    cost = knobs.freeze_s + knobs.setup_s + (2 * knobs.transfer_cpu + LINE) * send_s
    most, sent = r_there * lasts(lasted), r_here * send_s  # work possible on the target during the gap; work done here during the transfer
    if c.remaining_s is not None:
        sent += r_here * knobs.setup_s
    rest, shown = (max(0.0, min(x - sent, most)) for x in (expected_rest(c), min(expected_rest(c), c.cpu_s / k)))
    gain = rest * (s - a) - cost
    held_up = hold_up(me, k_here, target, target.k + k, knobs)
    epsilon = knobs.epsilon_placed if c.placed else knobs.epsilon_home
    why_not = ""
    if target.total and target.used + mem + knobs.mem_reserve > target.total:
        why_not = "room"
    elif gain <= 0:
        why_not = "gain"
    elif s <= a * (1 + epsilon):
        why_not = "price"
    elif shown * (s - a) < held_up:
        why_not = "helpers"
    return Verdict(not why_not, gain, cost, send_s, s, a, r_here, r_there, epsilon, why_not, held_up, shown * (s - a) - cost)


def hold_up(me: NodeView, k_here: float, target: NodeView, k_there: float, knobs: Knobs) -> float:
    """Process-seconds by which the helpers of one move delay the threads of both nodes."""
    return knobs.move_cpu_s / 2 * (_crowd(me, k_here) + _crowd(target, k_there))


def _crowd(m: NodeView, k: float) -> float:
    """Return the total delay, in seconds, that one CPU second of helpers causes the ``k`` threads of node ``m``; 0 if a CPU is free."""
    return k / m.cpus if k + 1 > m.cpus else 0.0
