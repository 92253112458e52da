"""Page source to its injector.

The injector is the helper that makes running processes create a userfaultfd for dirty page tracking (``mig.memory.inject``).
"""

from __future__ import annotations

from typing import Any

from mig.messages.message import Message
from mig.model import Mapped
from mig.records import record


@record(frozen=True, kw_only=True)
class Tracked(Message, by="the injector"):
    """The result for one process, sent in the order of the request. The message has no ``op``, and exactly one of its fields."""

    ranges: list[Any] | None = None
    """The tracked memory ranges. The userfaultfd is attached."""
    error: str | None = None
    """Why the process cannot be tracked."""


@record(frozen=True, kw_only=True)
class Process(Mapped):
    """A process whose dirty pages are to be tracked."""

    pid: int
    ranges: list[Any]
    """The memory ranges to track. Each mapping that overlaps one is tracked as a whole."""


@record(frozen=True, kw_only=True)
class Track(Message, by="the page source", answered=(Tracked,)):
    """Set up dirty page tracking in these processes. This is the only request, and it has no ``op``."""

    processes: list[Any]
    """One ``Process`` for each process."""
