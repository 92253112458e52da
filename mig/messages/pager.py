"""Keeper to its pager.

The helper that gets the guest's memory and puts it in its place (``mig.memory.pager_main``).  Should it die, another one takes over.
"""

from __future__ import annotations

from typing import Any

from mig.messages.message import Message
from mig.model import Mapped
from mig.records import record


@record(frozen=True, kw_only=True)
class Adopt(Mapped):
    """What a pager takes over from one that died."""

    guardian: int
    """The pid of a process that holds all that the pager had."""
    log: int
    """The number there of the descriptor of its log of events."""
    processes: list[Any]
    """As in ``layout``."""
    pushing: bool
    """Whether the guest runs."""
    whole: bool
    """Whether everything has arrived."""


@record(frozen=True, kw_only=True)
class Connected(Message, op="connected", by="the pager"):
    """It is connected to the page source and guarded."""

    guardians: list[int]
    """Pids of the processes that hold what it has."""
    log: int
    """The number there of the descriptor of its log of events."""


@record(frozen=True, kw_only=True)
class Failed(Message, op="failed", by="the pager"):
    """It could not begin, and ends."""

    error: str


@record(frozen=True, kw_only=True)
class Begin(Message, by="the keeper", answered=(Connected, Failed)):
    """The first message.  It has no ``op``."""

    socket: str
    """The path at which CRIU expects a pager."""
    cell: str
    """The cell's cgroup."""
    keeper: int
    """The keeper's pid."""
    node: int
    """The id of the page source's node."""
    addr: str
    port: int
    token: bytes
    adopt: Adopt | None = None


@record(frozen=True, kw_only=True)
class Layout(Message, op="layout", by="the keeper"):
    """This is what the images lack."""

    processes: list[Any]
    """Number, pid and ranges of each."""


@record(frozen=True, kw_only=True)
class Restored(Message, op="restored", by="the pager"):
    """CRIU has handed over the userfaultfd of each process."""

    processes: int = 0
    """How many there are."""


@record(frozen=True, kw_only=True)
class Forked(Message, op="forked", by="the pager"):
    """The guest has another process, with a userfaultfd of its own."""


@record(frozen=True, kw_only=True)
class Guardians(Message, op="guardians", by="the pager"):
    """A guardian died, and there is another."""

    pids: list[int]


@record(frozen=True, kw_only=True)
class Push(Message, op="push", by="the keeper"):
    """The guest runs: all of its memory is wanted now."""


@record(frozen=True, kw_only=True)
class Missing(Message, op="missing", by="the pager"):
    """Each second: what is on its way."""

    bytes: int
    silent: float
    """Seconds for which the source has said nothing."""


@record(frozen=True, kw_only=True)
class All(Message, op="all", by="the pager"):
    """All memory is in its place, and the pager ends."""

    faults: int = 0
    """Pages that the guest has waited for."""
    fault_p50_us: int = 0
    """Microseconds that half of them took at the most."""
    demanded: int = 0
    """Pages that were asked for one by one."""
    zeros: int = 0
    """Pages of zeros, which were only named."""
    bytes: int = 0
    """That came after the freeze."""
    stored: int = 0
    """Bytes that had come before it."""


@record(frozen=True, kw_only=True)
class KnownWhole(Message, op="whole", by="the keeper"):
    """The keeper knows it: the page source may be told."""


@record(frozen=True, kw_only=True)
class Whole(All, op="whole", by="the pager", answered=(KnownWhole,)):
    """All memory is on this node, if not in its place.  With the figures of ``all``."""


@record(frozen=True, kw_only=True)
class LetGo(Message, op="placed", by="the keeper"):
    """The keeper holds no userfaultfd any more."""


@record(frozen=True, kw_only=True)
class Placed(Message, op="placed", by="the pager", answered=(LetGo,)):
    """Nothing is missing."""


@record(frozen=True, kw_only=True)
class Lost(Message, op="lost", by="the pager"):
    """Memory can never arrive."""

    why: str


@record(frozen=True, kw_only=True)
class End(Message, op="end", by="the keeper"):
    """The guest has ended, or will never run."""


NEWS = (Restored, Forked, Missing, Whole, Guardians, Lost, Placed, All)
ORDERS = (Layout, Push, KnownWhole, LetGo, End)
