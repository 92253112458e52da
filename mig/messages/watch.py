"""omdiscd to a guest's home agent or keeper.

Each home agent has a socket in ``/run/mig/agents``, and each keeper one in ``/run/mig/keepers``. Both understand these messages; the
next two modules are for one of them each. A request has a number under ``id``, which its replies repeat.
"""

from __future__ import annotations

from typing import Any

from mig.errors import ErrorMap
from mig.messages.message import Message
from mig.model import EventMap, GuestState
from mig.records import record


@record(frozen=True, kw_only=True)
class State(Message, op="state", by="the agent or keeper"):
    """The guest's current state, sent on subscription, each second, and on each change."""

    state: GuestState


@record(frozen=True, kw_only=True)
class Watch(Message, op="watch", by="omdiscd", answered=(State,)):
    """Subscribe to the guest's state and events. This is the first message."""


@record(frozen=True, kw_only=True)
class Event(Message, op="event", by="the agent or keeper"):
    """An event in the guest's life, for the event log."""

    event: EventMap


@record(frozen=True, kw_only=True)
class Costs(Message, op="costs", by="the keeper"):
    """The measured costs of the move by which the guest left this node."""

    total_ms: float = 0.0
    pause_ms: float = 0.0
    cpu_ms: int = 0
    """CPU time of the helpers at both ends."""
    rss: int = 0
    """Bytes of the guest's resident memory."""
    bytes: int = 0
    """Bytes that were sent."""
    rounds: int = 0
    """The number of pre-copy rounds."""
    mode: str = ""
    """The memory transfer mode."""
    mode_why: str | None = None
    """Why no better mode was used."""


@record(frozen=True, kw_only=True)
class Failed(Message, op="failed", by="the agent or keeper"):
    """The reply to a request that failed or is unknown."""

    error: ErrorMap | None = None
    """The error; if missing, see the log of the agent or keeper."""


@record(frozen=True, kw_only=True)
class Looked(Message, op="looked", by="the agent or keeper"):
    """The result of inspecting the guest."""

    facts: dict[str, Any]
    """``mig.model.ProcessFacts`` with the reasons; empty where its host does not tell."""


@record(frozen=True, kw_only=True)
class Look(Message, op="look", by="omdiscd", answered=(Looked, Failed)):
    """Inspect the guest for obstacles to a move from its current node."""

    part: int | None = None
    """A child of the guest, to be inspected for a split instead."""


NEWS = (State, Event, Costs)
