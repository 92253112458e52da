"""Keeper and home agent, about the semaphores that a guest shares with processes at home.

These messages use the connection of :mod:`mig.messages.home`, and only if the guest's facts have ``semaphores``.
"""

from __future__ import annotations

from dataclasses import field

from mig.messages.message import Message
from mig.model import Mapped
from mig.records import record

SIZE = 32
"""The size of a semaphore's file in bytes: that of ``sem_t``."""
LOAD, ADD, SWAP, COMPARE_AND_SWAP = "load", "add", "swap", "compare and swap"


@record(frozen=True, kw_only=True)
class Access(Mapped):
    """An atomic operation on one word of a semaphore."""

    semaphore: int
    """The semaphore's index in the guest's facts."""
    offset: int
    size: int
    """4 or 8 bytes."""
    kind: str
    """``load``, ``add``, ``swap`` or ``compare and swap``."""
    operand: int = 0
    expected: int = 0


@record(frozen=True, kw_only=True)
class Futex(Mapped):
    """A futex call on a word of a semaphore."""

    semaphore: int
    offset: int
    value: int
    """For a wait, the value that the word must have. For a wake, the number of waiters."""


@record(frozen=True, kw_only=True)
class Exchanged(Message, op="exchanged", by="the agent"):
    """The result of the access, and how the guest's input pipes have changed up to a moment after it."""

    old: int | None = None
    """The word's value before the access; missing if the access was not applied, because earlier output still waits for its reader."""
    replaced: list[int] = field(default_factory=list)
    """The pipes whose mirrored data another process has read."""
    appended: dict[int, bytes] = field(default_factory=dict)
    """New data by pipe."""
    ended: list[int] = field(default_factory=list)
    """The pipes that are empty and have no writer."""
    error: str = ""
    """Why the guest must not continue."""


@record(frozen=True, kw_only=True)
class Exchange(Message, op="exchange", by="the keeper", answered=(Exchanged,)):
    """Take what the guest has read out of home's pipes, make its futex calls, and apply its access, in this order."""

    consumed: dict[int, int] = field(default_factory=dict)
    """For each open input pipe, the bytes that the guest has read since the last request."""
    wakes: list[Futex] = field(default_factory=list)
    waits: list[Futex] = field(default_factory=list)
    """Each is answered by ``woken`` in due course."""
    access: Access | None = None


@record(frozen=True, kw_only=True)
class Woken(Message, op="woken", by="the agent"):
    """A futex wait has ended."""

    futex: Futex


@record(frozen=True, kw_only=True)
class PipesChanged(Message, op="pipes changed", by="the agent"):
    """An input pipe differs from its mirror, which the next ``exchange`` corrects."""


@record(frozen=True, kw_only=True)
class Unsupported(Message, op="unsupported access", by="the keeper"):
    """A thread is stopped at an access that cannot be emulated, so the guest has to come home."""

    what: str


FROM_AGENT = (Exchanged, Woken, PipesChanged)
FROM_KEEPER = (Exchange, Unsupported)
