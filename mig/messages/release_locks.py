"""Home agent to the helper that hands over record locks.

Once a guest runs elsewhere, the helper (``mig.deputy.release_locks``) injects system calls into the frozen original process to release
its POSIX record locks.
"""

from __future__ import annotations

from mig.messages.message import Message
from mig.model import HeldLock
from mig.records import record


@record(frozen=True, kw_only=True)
class Table(Message, op="table", by="the agent"):
    """The locks that home's file server currently holds for the guest."""

    locks: list[HeldLock]


@record(frozen=True, kw_only=True)
class AskTable(Message, op="table?", by="the helper", answered=(Table,)):
    """Which locks has the guest taken?"""
