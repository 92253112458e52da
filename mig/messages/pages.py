"""Pager to page source.

This protocol carries pre-copy and post-copy memory. The destination's pager opens two connections: on ``demand`` it requests pages on
which the guest has faulted, and on ``push`` it receives all others. After the greeting, pages are sent in binary frames
(``mig.memory.frames``).
"""

from __future__ import annotations

from typing import Any

from mig.messages.message import Message
from mig.records import record


@record(frozen=True, kw_only=True)
class Greeting(Message, by="the pager"):
    """The first message of each connection.  It has no ``op``."""

    token: bytes
    """The token that the source sent in ``prepare``, under ``memory``."""
    role: str = "demand"
    """``demand`` or ``push``."""
    marks: bool = False
    """Whether this node's kernel can mark a page as poisoned."""
    key: bytes = b""
    """For checkpoints only: the hash key of the fingerprints of the pages that home has."""
    known: int = 0
    """The number of ``known`` messages that follow immediately."""


@record(frozen=True, kw_only=True)
class Known(Message, op="known", by="home"):
    """With a checkpoint only: which pages home has."""

    blocks: list[Any]
    """Index of the process, number and fingerprints of each block of pages (``mig.memory.source.fingerprints``)."""


@record(frozen=True, kw_only=True)
class Push(Message, op="push", by="the pager"):
    """The guest runs: send all that it lacks."""

    missing: list[Any] | None = None
    """Process index, start and end of each missing range; if absent, all memory that was hidden from CRIU."""


@record(frozen=True, kw_only=True)
class All(Message, op="all", by="the pager"):
    """The pager no longer needs the source's memory."""

    faults: int = 0
    """Pages that the guest has waited for."""
