"""Page source to its injector.

The helper that has running processes make a userfaultfd, by which their writes are tracked (``mig.memory.inject``).
"""

from __future__ import annotations

from typing import Any

from mig.messages.message import Message
from mig.model import Mapped
from mig.records import record


@record(frozen=True, kw_only=True)
class Tracked(Message, by="the injector"):
    """One for each process, in their order.  It has no ``op``, and one of these."""

    ranges: list[Any] | None = None
    """What is tracked of its memory.  The userfaultfd comes along."""
    error: str | None = None
    """Why it cannot be tracked."""


@record(frozen=True, kw_only=True)
class Process(Mapped):
    """A process that is to be tracked."""

    pid: int
    ranges: list[Any]
    """What may be tracked; areas that touch it are, as a whole."""


@record(frozen=True, kw_only=True)
class Track(Message, by="the page source", answered=(Tracked,)):
    """The only message.  It has no ``op``."""

    processes: list[Any]
    """``Process`` for each."""
