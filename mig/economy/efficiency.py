"""The pool's load-balancing efficiency, as openMosix's monitor showed it: 100 % means as even as whole processes allow."""

from __future__ import annotations

from collections.abc import Iterable, Sequence

from mig.economy.price import NodeView


def best_peak(powers: Sequence[float], threads: int) -> float:
    """Return the lowest achievable peak load, in threads per standard CPU, when ``threads`` are spread over nodes with these powers."""
    counts = [0] * len(powers)
    for _ in range(threads):
        i = min(range(len(powers)), key=lambda j: ((counts[j] + 1) / powers[j], -powers[j]))
        counts[i] += 1
    return max(c / p for c, p in zip(counts, powers, strict=True))


def efficiency(nodes: Iterable[NodeView]) -> float:
    """Return the lowest achievable peak load divided by the actual one, from 0 to 1. An idle pool scores 1."""
    views = [n for n in nodes if n.power > 0]
    threads = min(1000, round(sum(n.k for n in views)))
    if not views or not threads:
        return 1.0
    peak = max(n.k / n.power for n in views)
    return min(1.0, best_peak([n.power for n in views], threads) / peak) if peak > 0 else 1.0
