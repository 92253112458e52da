"""omdiscd to a keeper.

This node has left the pool, and nobody takes the guest.
"""

from __future__ import annotations

from mig.messages.message import Message
from mig.messages.watch import Look
from mig.records import record


@record(frozen=True, kw_only=True)
class Shelved(Message, op="shelved", by="the keeper"):
    """How it is now."""

    on: bool
    """Whether it stands frozen."""


@record(frozen=True, kw_only=True)
class Shelve(Message, op="shelve", by="omdiscd", answered=(Shelved,)):
    """Freeze the guest where it is, but not in the middle of a move."""


@record(frozen=True, kw_only=True)
class Unshelve(Message, op="unshelve", by="omdiscd", answered=(Shelved,)):
    """Let it go on."""


@record(frozen=True, kw_only=True)
class End(Message, op="end", by="omdiscd"):
    """End the guest.  No answer."""

    why: str | None = None
    """Why it is lost, which its home is told.  Missing: its home is gone and its guard goes on with it, so nobody wants this copy."""


ORDERS = (Shelve, Unshelve, End, Look)
