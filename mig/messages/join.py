"""A joining machine to a node of the pool.

The exchange runs on port 7230, after the node has proved that it issued the invitation. Messages are limited to 1,024 bytes, because the
client is not yet authenticated.
"""

from __future__ import annotations

from mig.messages.message import Message
from mig.records import record


@record(frozen=True, kw_only=True)
class Refused(Message, op="refused", by="the node"):
    """The invitation is not valid."""

    node: str
    """The name of the refusing node."""
    why: str
    """The reason, worded to complete a sentence about the invitation."""


@record(frozen=True, kw_only=True)
class Welcome(Message, op="welcome", by="the node"):
    """The invitation is valid."""

    node: str
    """The name of the inviting node."""
    id: int
    port: int
    """The port that all nodes of the pool use."""
    keys: list[str]
    """The names of the cluster keys in use, by which a machine sees whether it has them."""
    time: float
    """The node's clock, in seconds since 1970."""


@record(frozen=True, kw_only=True)
class Join(Message, op="join", by="the machine", answered=(Welcome, Refused)):
    """Present an invitation and ask to join the pool."""

    secret: bytes
    """The invitation's secret."""
    name: str = ""
    """The joining machine's name."""


@record(frozen=True, kw_only=True)
class Keys(Message, op="keys", by="the node"):
    """The cluster keys, which make the machine a member of the pool."""

    keys: list[bytes]


@record(frozen=True, kw_only=True)
class Take(Message, op="take", by="the machine", answered=(Keys, Refused)):
    """Request the cluster keys. This consumes one use of the invitation."""
