"""Keeper to its pager.

The pager is the helper that receives the guest's memory and installs its pages (``mig.memory.pager_main``). If it dies, a new pager
takes over.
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
    """The PID of an fd holder, a process that shares the dead pager's descriptors."""
    log: int
    """The descriptor of the event log in the fd holder."""
    processes: list[Any]
    """Index, PID and ranges of each process, as in ``layout``."""
    pushing: bool
    """Whether the guest runs."""
    whole: bool
    """Whether all memory has arrived."""


@record(frozen=True, kw_only=True)
class Connected(Message, op="connected", by="the pager"):
    """The pager has connected to the page source and started its fd holders."""

    guardians: list[int]
    """The PIDs of the fd holders, which keep the pager's descriptors open if it dies."""
    log: int
    """The descriptor of the event log in the fd holders."""


@record(frozen=True, kw_only=True)
class Failed(Message, op="failed", by="the pager"):
    """The pager could not start, and exits."""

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
    signs: bool | None = None
    """Whether the page source signs its TLS handshake with the token."""
    adopt: Adopt | None = None


@record(frozen=True, kw_only=True)
class Layout(Message, op="layout", by="the keeper"):
    """Describe the memory that CRIU's images omit."""

    processes: list[Any]
    """Index, PID and ranges of each process."""


@record(frozen=True, kw_only=True)
class Restored(Message, op="restored", by="the pager"):
    """CRIU has handed over the userfaultfd of each process."""

    processes: int = 0
    """The number of processes."""


@record(frozen=True, kw_only=True)
class Forked(Message, op="forked", by="the pager"):
    """The guest has another process, with a userfaultfd of its own."""


@record(frozen=True, kw_only=True)
class Guardians(Message, op="guardians", by="the pager"):
    """An fd holder died and was replaced; ``pids`` lists the current ones."""

    pids: list[int]


@record(frozen=True, kw_only=True)
class Push(Message, op="push", by="the keeper"):
    """The guest runs: all of its memory is wanted now."""


@record(frozen=True, kw_only=True)
class Missing(Message, op="missing", by="the pager"):
    """The progress of post-copy, sent each second: how many bytes are still missing."""

    bytes: int
    silent: float
    """Seconds since the last data from the page source."""


@record(frozen=True, kw_only=True)
class NoMemory(Message, op="no memory", by="the pager"):
    """The pager begins or ceases to wait for memory in which to install a page."""

    on: bool


@record(frozen=True, kw_only=True)
class All(Message, op="all", by="the pager"):
    """All pages are installed, and the pager exits."""

    faults: int = 0
    """Pages that the guest has waited for."""
    fault_p50_us: int = 0
    """The median latency of the faults, in microseconds."""
    demanded: int = 0
    """Pages that were fetched on demand."""
    zeros: int = 0
    """Zero pages, which were sent without contents."""
    bytes: int = 0
    """Bytes that arrived after the freeze."""
    stored: int = 0
    """Bytes that arrived before the freeze."""


@record(frozen=True, kw_only=True)
class KnownWhole(Message, op="whole", by="the keeper"):
    """The keeper acknowledges ``whole``, so the pager may release the page source."""


@record(frozen=True, kw_only=True)
class Whole(All, op="whole", by="the pager", answered=(KnownWhole,)):
    """All memory has reached this node, though not all pages may be installed yet. The fields are those of ``all``."""


@record(frozen=True, kw_only=True)
class LetGo(Message, op="placed", by="the keeper"):
    """The keeper holds no userfaultfd any more."""


@record(frozen=True, kw_only=True)
class Placed(Message, op="placed", by="the pager", answered=(LetGo,)):
    """The pager has installed every page of the guest."""


@record(frozen=True, kw_only=True)
class Lost(Message, op="lost", by="the pager"):
    """The guest's missing memory can never arrive."""

    why: str


@record(frozen=True, kw_only=True)
class End(Message, op="end", by="the keeper"):
    """Stop the pager, because the guest has exited or will never run."""


NEWS = (Restored, Forked, Missing, NoMemory, Whole, Guardians, Lost, Placed, All)
ORDERS = (Layout, Push, KnownWhole, LetGo, End)
