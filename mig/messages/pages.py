"""Pager to page source.

Memory that comes before and after the guest.  The destination's pager makes two connections: on ``demand`` it asks for single pages that
somebody waits for, on ``push`` it gets all the others.  After the greeting pages travel in frames of their own (``mig.memory.frames``).
"""

from __future__ import annotations

from typing import Any

from mig.messages.message import Message
from mig.records import record


@record(frozen=True, kw_only=True)
class Greeting(Message, by="the pager"):
    """The first message of each connection.  It has no ``op``."""

    token: bytes
    """As the source has told it in ``prepare``, under ``memory``."""
    role: str = "demand"
    """``demand`` or ``push``."""
    marks: bool = False
    """Whether this node's kernel can mark a page as damaged."""
    key: bytes = b""
    """With a checkpoint only: of the fingerprints of all that home has."""
    known: int = 0
    """Messages ``known`` that follow at once."""


@record(frozen=True, kw_only=True)
class Known(Message, op="known", by="home"):
    """With a checkpoint only: which pages home has."""

    blocks: list[Any]
    """Index of the process, number and fingerprints of each block of pages (``mig.memory.source.fingerprints``)."""


@record(frozen=True, kw_only=True)
class Push(Message, op="push", by="the pager"):
    """The guest runs: send all that it lacks."""

    missing: list[Any] | None = None
    """Number of the process, start and end of each range; missing: all that was hidden."""


@record(frozen=True, kw_only=True)
class All(Message, op="all", by="the pager"):
    """The memory is not needed any more."""

    faults: int = 0
    """Pages that the guest has waited for."""
