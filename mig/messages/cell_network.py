"""Keeper to home agent, about the guest's network.

Home lends the guest its addresses and ports.
"""

from __future__ import annotations

from dataclasses import field

from mig.messages.message import Message
from mig.messages.migration import HomesNetwork, Taken
from mig.records import record


@record(frozen=True, kw_only=True)
class Joined(Message, op="joined", by="the agent"):
    """The packet tunnel between home and the cell is up."""


@record(frozen=True, kw_only=True)
class Speaks(Message, op="speaks", by="the keeper", answered=(Joined,)):
    """The guest uses the network for the first time in this cell, and the keeper has opened a channel for packets."""


@record(frozen=True, kw_only=True)
class Bound(Message, op="bound", by="the keeper"):
    """The reply to ``bound?``: the address to which the guest has bound the port, or empty if it has not."""

    protocol: str
    local: tuple[str, int]
    address: str


@record(frozen=True, kw_only=True)
class AskBound(Message, op="bound?", by="the agent", answered=(Bound,)):
    """Ask whether the guest has bound a port that a peer is trying to reach and that is unused at home."""

    protocol: str
    """``tcp`` or ``udp``."""
    local: tuple[str, int]
    """The address and port that are wanted."""


@record(frozen=True, kw_only=True)
class Network(Message, op="network", by="the agent"):
    """Update the cell after a change of home's addresses or routes, or of the guest's ports."""

    network: HomesNetwork


@record(frozen=True, kw_only=True)
class PortsWanted(Message, op="ports wanted", by="the keeper", answered=(Network,)):
    """The guest is running out of ephemeral ports."""

    count: int
    """The total number of ports that the guest needs."""


@record(frozen=True, kw_only=True)
class PortsUsed(Message, op="ports used", by="the keeper"):
    """Report the guest's port usage after a change of that usage or of the cell's port pool."""

    pool: list[tuple[int, int]]
    """The pool that the cell had when this was counted."""
    wanted: int
    """How many ephemeral ports the guest needs."""
    bound: list[tuple[str, str, int]]
    """Protocol, address and port of each listening or bound socket; ``::`` means IPv6 only."""
    tcp: list[tuple[int, int]]
    """The port ranges in which the guest has any TCP socket."""
    udp: list[tuple[int, int]]
    """The port ranges in which the guest has any UDP socket."""
    groups: list[str] = field(default_factory=list)
    """The multicast groups that the guest has joined."""
    locks: list[tuple[str, int]] = field(default_factory=list)
    """Address and port of each TCP socket that is only bound, and excludes others."""


@record(frozen=True, kw_only=True)
class Datagram(Message, op="datagram", by="the agent"):
    """A datagram for the guest that is too large for a netfilter queue."""

    packet: bytes
    """The datagram, including its IP header."""


@record(frozen=True, kw_only=True)
class InUse(Message, op="in use", by="the agent"):
    """Programs at home have these names and ports now."""

    taken: Taken
