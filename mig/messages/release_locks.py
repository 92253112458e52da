"""Home agent to the helper that hands over record locks.

Once a guest runs elsewhere, its frozen original lets go of its record locks, for which the helper (``mig.deputy.release_locks``) makes
its calls.
"""

from __future__ import annotations

from mig.messages.message import Message
from mig.model import HeldLock
from mig.records import record


@record(frozen=True, kw_only=True)
class Table(Message, op="table", by="the agent"):
    """Those that home's file server has for the guest by now."""

    locks: list[HeldLock]


@record(frozen=True, kw_only=True)
class AskTable(Message, op="table?", by="the helper", answered=(Table,)):
    """Which locks has the guest taken?"""
