"""Tools and the exporter to omdiscd: metrics.

The request goes to the control socket like those of :mod:`mig.messages.control`. ``mosctl metrics --json`` prints the answer.
"""

from __future__ import annotations

from typing import TypedDict

from mig.messages.message import Message
from mig.messages.services import ServiceRow
from mig.records import record


class Histogram(TypedDict):
    """A distribution of durations, in seconds."""

    bounds: list[float]
    """The inclusive upper bound of each bucket but the last, which has none."""
    counts: list[int]
    """The observations in each bucket; not cumulative."""
    sum: float


class Totals(TypedDict):
    """What a node has counted since its omdiscd started; docs/metrics.md defines each figure."""

    moves: dict[str, int]
    move_bytes: dict[str, int]
    move_pause: Histogram
    move_duration: Histogram
    checkpoints: dict[str, int]
    checkpoint_bytes: int
    checkpoint_pause: Histogram
    restarts: dict[str, int]
    takeovers: int
    lost: int
    killed: int
    refused: int
    cpu_given_s: float
    cpu_taken_s: float


class Member(TypedDict):
    """A node of the pool, as the reporting node sees it."""

    name: str
    addr: str
    state: str
    self: bool
    """Whether this is the reporting node."""


class Metrics(TypedDict):
    """The gauges and totals of one node."""

    version: str
    started: float
    """The Unix time at which omdiscd started."""
    load: float
    cpus: float
    speed: float
    mem_total: int
    mem_free: int
    accepting: bool
    efficiency: float
    nodes: list[Member]
    processes: dict[str, dict[str, int]]
    """The number of jobs and guests, by place and then by state."""
    stalled: int
    failing_checkpoints: int
    totals: Totals
    services: list[ServiceRow]


class Measured(TypedDict):
    """The reply to ``metrics``."""

    metrics: Metrics


@record(frozen=True, kw_only=True)
class AskMetrics(Message, op="metrics", by="a tool or the exporter", answered=(Measured,)):
    """Request this node's metrics."""
