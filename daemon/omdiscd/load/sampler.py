"""Samples this node's load and memory into its gossip entry."""

from __future__ import annotations

import dataclasses
import os
import time
from collections.abc import Callable

from mig.config import Config
from mig.economy.load import TwoLoads
from mig.economy.price import NodeView
from mig.model import NodeInfo
from mig.tasks import beat
from omdiscd.load import resources
from omdiscd.load.procscan import ProcessTable


class Sampler:
    """The task that measures the node every ``sample_s`` seconds and updates ``info``, its advertised entry."""

    def __init__(self, config: Config, info: NodeInfo) -> None:
        self.config, self.info = config, info
        self.loads = TwoLoads(stability=config.stability, decay=config.decay)
        self.table = ProcessTable()
        self.runnable = 0.0
        self.quiet = False
        """Whether the advertised load is frozen at its last value (``mosctl quiet``)."""
        self.helpers: Callable[[], set[int]] = set
        """Returns the PIDs of omdiscd's helpers. Their CPU use is overhead of migration, not load that could be moved."""
        self.guests: Callable[[], set[int]] = set
        """Returns the PIDs of the guests that run here, which count as load although they descend from helpers."""
        self._sampled_guests: set[int] = set()
        self._use = resources.CpuUse()
        self.info.mem_total, self.info.mem_free, self.info.mem_unused = resources.memory(config.mem_total)
        self.table.look(time.monotonic())

    async def run(self) -> None:
        """Sample until cancelled."""
        while True:
            await beat(self.config.sample_s)
            self.sample()

    def sample(self) -> None:
        """Measure load and memory once, and update the node's entry."""
        self.table.look(time.monotonic())
        self._sampled_guests = set(self.guests())
        ours = self._ours()
        load = [p for p in self.table.processes.values() if p.pid not in ours]
        # processes that lived less than an interval are seen only in the CPU time that they used
        used = self._use.sample() - sum(self.table.processes[p].busy for p in ours if p in self.table.processes)
        self.runnable = max(sum(p.runnable for p in load), min(used, self.info.cpus))
        if not self.quiet:
            self.loads.sample(self.runnable)
        taken = sum(p.rss for p in self.table.processes.values()) if self.config.mem_total else 0
        self.info.mem_total, self.info.mem_free, self.info.mem_unused = resources.memory(self.config.mem_total, taken)
        self.publish()

    def _ours(self) -> set[int]:
        """Return the PIDs of omdiscd, its helpers and their descendants, excluding guests."""
        ours = {os.getpid()}
        for p in self.helpers():
            ours |= {p, *self.table.below(p)}
        for g in self._sampled_guests:
            ours -= {g, *self.table.below(g)}
        return ours

    @property
    def _capacity(self) -> float:
        return self.info.cpus * self.info.speed

    def publish(self) -> None:
        """Copy the current advertised load into the node's entry."""
        self.info.load = self.loads.advertised / self._capacity

    def mine(self) -> NodeView:
        """Return this node as its own balancer sees it, with the local rather than the advertised load."""
        return NodeView.of(dataclasses.replace(self.info, load=self.loads.local / self._capacity))

    def live(self) -> NodeInfo:
        """Return this node's entry with the unsmoothed load of the last interval, for a peer that is about to send a guest.

        Guests that have exited since do not count, because their successors make reservations. Other processes do: theirs are unknown.
        """
        runnable = max(0.0, self.runnable - self.table.runnable_of_exited(self._sampled_guests))
        return dataclasses.replace(self.info, load=runnable / self._capacity)
