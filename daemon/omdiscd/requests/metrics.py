"""The ``metrics`` request: this node's counters and gauges. Every user may ask, so the answer names no process, user or command."""

from __future__ import annotations

import time
from collections.abc import Callable
from typing import Any

from mig.economy.efficiency import efficiency
from mig.economy.price import NodeView
from mig.messages.metrics import AskMetrics, Measured
from mig.messages.services import ServiceRow
from omdiscd.metrics.counters import Counters
from omdiscd.moves.targets import Targets
from omdiscd.requests.control import Call, Handler

PLACES = ("home", "away", "guest")
STATES = ("running", "moving", "settling", "stopped", "frozen", "stored", "in-doubt", "unreachable")


class MetricsReport:
    """The handler of the ``metrics`` request. ``rows`` returns this node's jobs and guests."""

    def __init__(
        self, counters: Counters, targets: Targets, rows: Callable[[], list[dict[str, Any]]], services: Callable[[], list[ServiceRow]]
    ) -> None:
        self._counters, self._targets, self._rows, self._services = counters, targets, rows, services
        self._started = time.time()

    def table(self) -> dict[str, Handler]:
        """Return the handler by op name."""
        return {AskMetrics.op: self.answer}

    async def answer(self, call: Call) -> Measured:
        """Return the metrics of this node."""
        call.read(AskMetrics)
        me, nodes = self._targets.me(), self._targets.nodes()
        rows = [r for r in self._rows() if r["state"] in STATES]  # a keeper that is `holding` memory has no guest any more
        processes = {place: dict.fromkeys(STATES, 0) for place in PLACES}
        for r in rows:
            processes["guest" if r["home"] != me.name else "home" if r["where"] == me.name else "away"][r["state"]] += 1
        own = [r for r in rows if r["home"] == me.name]
        self._counters.failing_checkpoints &= {r["pid"] for r in own}
        return {
            "metrics": {
                "version": me.version, "started": self._started, "load": me.load, "cpus": me.cpus, "speed": me.speed,
                "mem_total": me.mem_total, "mem_free": me.mem_free, "accepting": me.accepting,
                "efficiency": efficiency([NodeView.of(n) for n in nodes if n.state == "alive"]),
                "nodes": [{"name": n.name, "addr": n.addr, "state": n.state, "self": n.id == me.id} for n in nodes],
                "processes": processes, "stalled": sum(bool(r["stands"] or r["waiting_for"]) for r in own),
                "failing_checkpoints": len(self._counters.failing_checkpoints), "totals": self._counters.totals,
                "services": self._services(),
            }
        }  # fmt: skip
