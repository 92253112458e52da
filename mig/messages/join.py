"""A machine that wants to join, to a node of the pool.

On port 7230, after the node has proved that it made the invitation.  Messages have at most 1,024 bytes: nobody knows yet who speaks.
"""

from __future__ import annotations

from mig.messages.message import Message
from mig.records import record


@record(frozen=True, kw_only=True)
class Refused(Message, op="refused", by="the node"):
    """The invitation does not hold."""

    node: str
    """Its name."""
    why: str
    """What the invitation is or does, as the end of a sentence."""


@record(frozen=True, kw_only=True)
class Welcome(Message, op="welcome", by="the node"):
    """The invitation holds."""

    node: str
    """Its name."""
    id: int
    port: int
    """Of the whole pool."""
    keys: list[str]
    """The names of the cluster keys in use, by which a machine sees whether it has them."""
    time: float
    """The node's clock, in seconds since 1970."""


@record(frozen=True, kw_only=True)
class Join(Message, op="join", by="the machine", answered=(Welcome, Refused)):
    """May I join?"""

    secret: bytes
    """Of the invitation."""
    name: str = ""
    """The machine's."""


@record(frozen=True, kw_only=True)
class Keys(Message, op="keys", by="the node"):
    """The machine is in the pool with these."""

    keys: list[bytes]


@record(frozen=True, kw_only=True)
class Take(Message, op="take", by="the machine", answered=(Keys, Refused)):
    """Give me the cluster keys: this uses the invitation up."""
