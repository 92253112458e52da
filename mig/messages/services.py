"""Tools to omdiscd, and omdiscd to omdiscd: service addresses.

``services`` goes to the control socket like the requests of :mod:`mig.messages.control`, and ``flows`` to another node like those of
:mod:`mig.messages.nodes`.
"""

from __future__ import annotations

from dataclasses import field
from typing import Any, TypedDict

from mig.messages.message import Message
from mig.records import record


class ServiceRow(TypedDict):
    """One service as a node sees it; ``mosctl service --json`` prints these."""

    name: str
    address: str
    is_up: bool
    """Whether the service is set up on this node."""
    error: str
    """Why it is not, with the remedy."""
    nodes: list[str]
    """The nodes that take part."""
    fronts: list[str]
    """The nodes that announce the address: one, except during a failover or if VRRP is blocked."""
    shares: dict[str, dict[str, float]]
    """For each port, the fraction of new connections that each listening node gets."""


class Services(TypedDict):
    """The reply to ``services``."""

    services: list[ServiceRow]


@record(frozen=True, kw_only=True)
class AskServices(Message, op="services", by="a tool", answered=(Services,)):
    """Request the state of this node's services."""


@record(frozen=True, kw_only=True)
class Flows(Message, op="flows", by="the node that is asked"):
    """TCP connections to a service address."""

    flows: list[list[Any]] = field(default_factory=list)
    """The client's address, the client's port and the service's port of each."""
    is_known: bool = False
    """False if the service is not set up on the node."""


@record(frozen=True, kw_only=True)
class AskFlows(Message, op="flows", by="a node with the same service", answered=(Flows,)):
    """Request the connections that a node has to a service address."""

    address: str
    claimed: bool = False
    """List only those whose flooded packets it has accepted in the last seconds."""
