"""Collects the inputs of :mod:`mig.economy.drag` for the guests that run on this node."""

from __future__ import annotations

import time

from mig.economy.drag import DragMeter
from omdiscd.guests.registry import Guests, Link
from omdiscd.load.sampler import Sampler

_SETTLED_S = 5.0
"""Seconds after a guest's arrival in which its helpers fill their caches."""


class GuestIo:
    """Measures what each guest of another node loses to I/O with its home."""

    def __init__(self, sampler: Sampler, guests: Guests) -> None:
        self._sampler, self._guests = sampler, guests
        self._meters: dict[tuple[Link, int], DragMeter] = {}  # by keeper and guest: a standby keeper serves one after another
        self._sampled_from = 0.0

    def update(self) -> None:
        """Take the process table's last interval as a sample, except for guests whose helpers have transferred memory in it."""
        table, known, self._meters = self._sampler.table, self._meters, {}
        is_new, self._sampled_from = table.sampled_from != self._sampled_from, table.sampled_from
        for k in self._guests.keepers():
            if (s := k.state) is None or s.home == self._sampler.info.name or time.time() - s.since < _SETTLED_S:
                continue
            meter = self._meters[k, s.host_pid] = known.get((k, s.host_pid)) or DragMeter()
            if is_new and not s.is_transferring and k.transferred_at < table.sampled_from:
                helpers = {s.helper, *table.below(s.helper)} - {s.host_pid, *table.below(s.host_pid)}
                meter.add(sum(table.processes[p].busy for p in helpers & table.processes.keys()), table.runnable_of(s.host_pid))

    def drag(self, keeper: Link | None) -> float:
        """Return the fraction of its time that the guest of ``keeper`` loses."""
        meter = self._meters.get((keeper, keeper.state.host_pid)) if keeper and keeper.state else None
        return meter.drag if meter else 0.0
