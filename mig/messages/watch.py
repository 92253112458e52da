"""omdiscd to whoever looks after a guest.

The home agent of each guest whose home is here has a socket in ``/run/mig/agents``, the keeper of each that runs here one in
``/run/mig/keepers``.  Both understand this; what follows is for one of them.  An order has a number under ``id``, which its answers repeat.
"""

from __future__ import annotations

from typing import Any

from mig.errors import ErrorMap
from mig.messages.message import Message
from mig.model import EventMap, GuestState
from mig.records import record


@record(frozen=True, kw_only=True)
class State(Message, op="state", by="the agent or keeper"):
    """The guest as it is now: at once, each second, and when something changes."""

    state: GuestState


@record(frozen=True, kw_only=True)
class Watch(Message, op="watch", by="omdiscd", answered=(State,)):
    """The first message: tell what becomes of the guest from now on."""


@record(frozen=True, kw_only=True)
class Event(Message, op="event", by="the agent or keeper"):
    """Something has happened to it."""

    event: EventMap


@record(frozen=True, kw_only=True)
class Costs(Message, op="costs", by="the keeper"):
    """It has moved on: what that has cost this node."""

    total_ms: float = 0.0
    pause_ms: float = 0.0
    cpu_ms: int = 0
    """CPU time of the helpers at both ends."""
    rss: int = 0
    """Bytes of its memory."""
    bytes: int = 0
    """That were sent."""
    rounds: int = 0
    """In which memory was sent before the pause."""
    mode: str = ""
    """How memory travelled."""
    mode_why: str | None = None
    """Why not in a better way."""


@record(frozen=True, kw_only=True)
class Failed(Message, op="failed", by="the agent or keeper"):
    """The answer to an order that it does not know, or that went wrong."""

    error: ErrorMap | None = None
    """Missing: see its log."""


@record(frozen=True, kw_only=True)
class Looked(Message, op="looked", by="the agent or keeper"):
    """The answer."""

    facts: dict[str, Any]
    """``mig.model.ProcessFacts`` with the reasons; empty where its host does not tell."""


@record(frozen=True, kw_only=True)
class Look(Message, op="look", by="omdiscd", answered=(Looked, Failed)):
    """What speaks against a move of the guest from where it is?"""


NEWS = (State, Event, Costs)
