"""Page source to its injector.

The injector is the helper that makes a running process create a userfaultfd for dirty page tracking (``mig.memory.inject``).
"""

from __future__ import annotations

from typing import Any

from mig.messages.message import Message
from mig.records import record


@record(frozen=True, kw_only=True)
class Tracked(Message, by="the injector"):
    """The result of the injection. The message has no ``op``, and exactly one of its fields."""

    ranges: list[Any] | None = None
    """The tracked memory ranges. The userfaultfd is attached."""
    error: str | None = None
    """Why the process cannot be tracked."""


@record(frozen=True, kw_only=True)
class Track(Message, by="the page source", answered=(Tracked,)):
    """Set up dirty page tracking in this process. This is the only request, and it has no ``op``."""

    pid: int
    ranges: list[Any]
    """The memory ranges to track. Each mapping that overlaps one is tracked as a whole."""
