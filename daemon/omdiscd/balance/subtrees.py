"""Chooses the subtrees of a guest that are worth splitting off. No I/O."""

from __future__ import annotations

import statistics
from collections.abc import Callable, Mapping, Sequence


def busy_subtrees(root: int, children: Mapping[int, Sequence[int]], load: Callable[[int], float], least: float) -> list[int]:
    """Return the tops of the largest subtrees below ``root`` that have one line of work each, or none if the whole tree has only one.

    ``load`` returns the runnable threads of one process. A subtree works if it has ``least`` of them. A shell thus moves with the command
    that it waits for, and its next commands start where it is.
    """
    order = [root]
    for pid in order:
        order += [child for child in children.get(pid, ()) if child != root]
    total: dict[int, float] = {}
    lines: dict[int, int] = {}
    for pid in reversed(order):
        below = [child for child in children.get(pid, ()) if child in total]
        total[pid] = load(pid) + sum(total[child] for child in below)
        lines[pid] = max(sum(lines[child] for child in below) + (load(pid) >= least), total[pid] >= least)
    found, todo = [], [root]
    for pid in todo:
        if lines[pid] > 1:
            todo += [child for child in children.get(pid, ()) if child != root]
        elif lines[pid] and pid != root:
            found.append(pid)
    return found


def step_length(used: Sequence[float], lifetimes: Sequence[float]) -> float | None:
    """Return the CPU seconds that each of a guest's workers of one name needs in all, or None if they do not appear to be alike.

    ``used`` has the CPU seconds of the running ones, and ``lifetimes`` those of recently exited processes with that name. Among workers
    that are alike the youngest has the most work left, whereas of unrelated processes the oldest has.
    """
    oldest = max(used)
    if not lifetimes:
        return 2 * oldest
    return max(oldest, statistics.fmean(lifetimes)) if 2 * min(lifetimes) >= max(oldest, *lifetimes) else None
