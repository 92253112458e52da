"""Accounts for the guests that may use only this node's lowest CPUs (:mod:`mig.cell.resources.cpu_confinement`).

They can crowd those while the node looks idle. So for such a guest, the node is a smaller one with the load of those CPUs. That is known
only once the guest has run here.
"""

from __future__ import annotations

import contextlib
import os
from collections.abc import Callable
from dataclasses import replace

from mig.economy.judge import Candidate
from mig.economy.price import NodeView
from mig.model import NodeInfo
from omdiscd.guests.registry import Guests
from omdiscd.load.sampler import Sampler

_REMEMBERED = 1024


class ConfinedGuests:
    """The confined processes on this node. ``key_of`` returns the key by which other nodes ask about a local process."""

    def __init__(self, sampler: Sampler, guests: Guests, key_of: Callable[[int], str]) -> None:
        self._sampler, self._guests, self._key_of = sampler, guests, key_of
        self._limits: dict[str, int] = {}  # by key: the CPUs that a present or former guest may use here

    def _busy(self) -> dict[int, tuple[int, float]]:
        """Return the usable CPUs and the runnable threads of each confined process that is busy."""
        table, found = self._sampler.table, {}
        for state in (k.state for k in self._guests.keepers() if k.state and k.state.state == "running" and k.state.confined_to):
            for p in filter(None, map(table.processes.get, (state.host_pid, *table.below(state.host_pid)))):
                with contextlib.suppress(ProcessLookupError):
                    if p.runnable and max(os.sched_getaffinity(p.pid)) < state.confined_to:
                        found[p.pid] = state.confined_to, p.runnable
        return found

    def crowded(self, me: NodeView, candidates: list[Candidate]) -> list[tuple[NodeView, list[Candidate]]]:
        """Group the ``candidates`` that mostly wait for the same few CPUs, and return each group with this node as it is for them."""
        busy, groups = self._busy(), dict[int, list[Candidate]]()
        for c in candidates if busy else ():
            own = [busy[pid] for pid in (c.pid, *self._sampler.table.below(c.pid)) if pid in busy]
            if own and sum(k for _, k in own) > c.threads / 2 and (limit := min(own)[0]) < me.cpus:
                self._limits[self._key_of(c.pid)] = limit
                groups.setdefault(limit, []).append(c)
        self._limits = dict(list(self._limits.items())[-_REMEMBERED:])
        views = {limit: replace(me, cpus=limit, k=_threads_on(limit, me.k / me.cpus, busy)) for limit in groups}
        return [(view, groups[limit]) for limit, view in views.items() if view.k > limit]

    def as_seen_by(self, who: str, info: NodeInfo) -> NodeInfo:
        """Return this node's live entry ``info`` as it is for the process with the key ``who``, so that one that has left stays away."""
        if (limit := self._limits.get(who)) is None:
            return info
        return replace(info, cpus=limit, load=_threads_on(limit, info.load * info.speed, self._busy()) / (limit * info.speed))


def _threads_on(limit: int, per_cpu: float, busy: dict[int, tuple[int, float]]) -> float:
    """Return the runnable threads on the lowest ``limit`` CPUs of a node that has ``per_cpu`` on average."""
    return max(per_cpu * limit, sum(k * min(1.0, limit / cpus) for cpus, k in busy.values()))
