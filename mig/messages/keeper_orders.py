"""omdiscd to a keeper.

These commands are used when this node has left the pool and no other node takes the guest.
"""

from __future__ import annotations

from mig.messages.message import Message
from mig.messages.watch import Look
from mig.records import record


@record(frozen=True, kw_only=True)
class Shelved(Message, op="shelved", by="the keeper"):
    """The guest's state after ``shelve`` or ``unshelve``."""

    on: bool
    """Whether the guest is frozen."""


@record(frozen=True, kw_only=True)
class Shelve(Message, op="shelve", by="omdiscd", answered=(Shelved,)):
    """Freeze the guest where it is, but not in the middle of a move."""


@record(frozen=True, kw_only=True)
class Unshelve(Message, op="unshelve", by="omdiscd", answered=(Shelved,)):
    """Thaw the guest that ``shelve`` froze."""


@record(frozen=True, kw_only=True)
class End(Message, op="end", by="omdiscd"):
    """Kill the guest. There is no reply."""

    why: str | None = None
    """The reason to report to home. Missing after a failover, when the guard runs the job and this instance is obsolete."""


ORDERS = (Shelve, Unshelve, End, Look)
