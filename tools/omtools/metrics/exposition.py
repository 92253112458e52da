"""Formats omdiscd's report in Prometheus's text format. Only this module imports prometheus-client, which takes long to load."""

from __future__ import annotations

import itertools
from collections.abc import Iterator, Mapping
from typing import Any

from prometheus_client import CollectorRegistry, generate_latest
from prometheus_client.core import CounterMetricFamily, GaugeMetricFamily, HistogramMetricFamily, Metric
from prometheus_client.registry import Collector

from mig.messages.metrics import Histogram, Metrics, Totals
from omtools.metrics.discovery import instance_names

CONTENT_TYPE = "text/plain; version=0.0.4; charset=utf-8"
NODE_STATES = ("alive", "suspect", "dead", "left")


def render(metrics: Metrics) -> bytes:
    """Return ``metrics`` in the format of :data:`CONTENT_TYPE`."""
    registry = CollectorRegistry()
    registry.register(_Snapshot(metrics))
    return generate_latest(registry)


class _Snapshot(Collector):
    def __init__(self, metrics: Metrics) -> None:
        self._metrics = metrics

    def collect(self) -> Iterator[Metric]:
        m = self._metrics
        return itertools.chain(_node(m), _pool(m), _processes(m), _services(m), _totals(m["totals"]))


def _node(m: Metrics) -> Iterator[Metric]:
    yield _gauges("build_info", "The version of omdiscd.", ["version"], {(m["version"],): 1})
    yield _gauge("start_time_seconds", "Unix time at which omdiscd started and its counters were zero.", m["started"])
    yield _gauge("node_load", "Runnable processes per standard CPU, as advertised to the pool.", m["load"])
    yield _gauge("node_cpus", "CPUs that processes can use.", m["cpus"])
    yield _gauge("node_speed_ratio", "Speed of one CPU relative to the standard CPU.", m["speed"])
    yield _gauge("node_memory_size_bytes", "Memory for processes.", m["mem_total"])
    yield _gauge("node_memory_available_bytes", "Memory that is free or reclaimable.", m["mem_free"])
    yield _gauge("node_accepting", "Whether the node accepts guests.", m["accepting"])


def _pool(m: Metrics) -> Iterator[Metric]:
    states = [n["state"] for n in m["nodes"]]
    counts = {(state,): states.count(state) for state in NODE_STATES}
    yield _gauges("pool_nodes", "Nodes of the pool as this node sees them.", ["state"], counts)
    # Only the failed nodes are named: a series for each pair of nodes would be 40,000 in a pool of 200.
    failed = {(name, state): 1 for name, state in zip(instance_names(m["nodes"]), states, strict=True) if state in ("suspect", "dead")}
    yield _gauges("pool_node_unreachable", "A node that this node considers suspect or dead.", ["node", "state"], failed)
    yield _gauge("pool_balance_ratio", "How evenly the pool's load is spread, from 0 to 1.", m["efficiency"])


def _processes(m: Metrics) -> Iterator[Metric]:
    counts = {(place, state): n for place, states in m["processes"].items() for state, n in states.items()}
    yield _gauges("processes", "Jobs and guests: this node's at home or away, and guests of other nodes.", ["place", "state"], counts)
    yield _gauge("processes_stalled", "This node's processes that wait for a node to return or for somebody to act.", m["stalled"])
    yield _gauge("processes_checkpoint_failing", "This node's jobs whose latest checkpoint failed.", m["failing_checkpoints"])


def _services(m: Metrics) -> Iterator[Metric]:
    rows, me = m.get("services", []), next((n["name"] for n in m["nodes"] if n["self"]), "")
    yield _gauges("service_up", "Whether a service address is set up on this node.", ["service"], {(r["name"],): r["is_up"] for r in rows})
    yield _gauges("service_front", "Whether this node is its front.", ["service"], {(r["name"],): me in r["fronts"] for r in rows})
    shares = {(r["name"], port): nodes.get(me, 0.0) for r in rows for port, nodes in r["shares"].items()}
    yield _gauges("service_share_ratio", "This node's share of new connections.", ["service", "port"], shares)


def _totals(t: Totals) -> Iterator[Metric]:
    yield _counters("moves", "Moves of this node's processes, between any two nodes.", "outcome", t["moves"])
    yield _counters("move_sent_bytes", "Bytes sent for those moves.", "phase", t["move_bytes"])
    yield _histogram("move_pause_seconds", "Time for which a move that arrived froze the process.", t["move_pause"])
    yield _histogram("move_duration_seconds", "Time from the order of a move to its arrival.", t["move_duration"])
    yield _counters("checkpoints", "Checkpoints of this node's jobs; a failure that recurs counts once.", "outcome", t["checkpoints"])
    yield _counter("checkpoint_sent_bytes", "Bytes sent home for those checkpoints.", t["checkpoint_bytes"])
    yield _histogram("checkpoint_pause_seconds", "Time for which a checkpoint froze the job.", t["checkpoint_pause"])
    yield _counters("restarts", "Restarts of this node's jobs from a checkpoint.", "outcome", t["restarts"])
    yield _counter("takeovers", "Jobs that this node has taken over as their guard.", t["takeovers"])
    yield _counter("guests_lost", "This node's processes that were lost.", t["lost"])
    yield _counter("guests_killed", "Guests that this host had to kill, as when their home or their memory was gone.", t["killed"])
    yield _counter("guests_refused", "Guests that this host did not admit.", t["refused"])
    yield _counter("cpu_given_seconds", "CPU time that guests of other nodes used on this node.", t["cpu_given_s"])
    yield _counter("cpu_taken_seconds", "CPU time that this node's processes used on other nodes.", t["cpu_taken_s"])


def _gauge(name: str, text: str, value: float) -> Metric:
    return GaugeMetricFamily(f"openmosix_{name}", text, value=value)


def _gauges(name: str, text: str, labels: list[str], values: Mapping[Any, float]) -> Metric:
    family = GaugeMetricFamily(f"openmosix_{name}", text, labels=labels)
    for key, value in values.items():
        family.add_metric([word.encode(errors="replace").decode() for word in key], value)  # a host name need not be UTF-8
    return family


def _counter(name: str, text: str, value: float) -> Metric:
    return CounterMetricFamily(f"openmosix_{name}", text, value=value)


def _counters(name: str, text: str, label: str, values: Mapping[str, int]) -> Metric:
    family = CounterMetricFamily(f"openmosix_{name}", text, labels=[label])
    for key, value in values.items():
        family.add_metric([key], value)
    return family


def _histogram(name: str, text: str, h: Histogram) -> Metric:
    buckets = list(zip([*map(str, h["bounds"]), "+Inf"], itertools.accumulate(h["counts"]), strict=True))
    return HistogramMetricFamily(f"openmosix_{name}", text, buckets=buckets, sum_value=h["sum"])
