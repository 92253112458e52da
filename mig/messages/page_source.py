"""Source of a move to its page source.

The home agent or keeper that a process leaves has a helper that reads and sends the process's memory (``mig.memory.source_main``).  Should
it die, another one is told the same again.
"""

from __future__ import annotations

from dataclasses import field
from typing import Any

from mig.messages.message import Message
from mig.records import record


@record(frozen=True, kw_only=True)
class Begin(Message, by="the source"):
    """The first message.  It has no ``op``."""

    token: bytes
    """Which the destination's pager must know."""


@record(frozen=True, kw_only=True)
class Failed(Message, op="failed", by="the page source"):
    """It is not done."""

    error: str


@record(frozen=True, kw_only=True)
class Done(Message, op="done", by="the page source"):
    """It is done.  The fields tell what ``rounds`` has come to."""

    rounds: int = 0
    """How many there were."""
    wire: int = 0
    """Bytes that went."""
    bytes: int = 0
    """Bytes of memory in them, or that were copied."""
    why: str = ""
    """Why some was left out."""


@record(frozen=True, kw_only=True)
class Rounds(Message, op="rounds", by="the source", answered=(Done, Failed)):
    """Send memory while the processes run."""

    processes: list[Any]
    """Number, pid and ranges of each."""
    limit_bps: int
    """Bits a second; 0: no limit."""
    max_rounds: int
    to_the_end: bool
    """Whether all of the memory has to go before the guest runs."""
    wait_s: float = 0.0
    """Seconds that the other end may take to connect; 0: as long as a pager needs."""


@record(frozen=True, kw_only=True)
class Layout(Message, op="layout", by="the source", answered=(Done, Failed)):
    """The processes stand frozen, and this memory is not in CRIU's images.  Descriptors of each one's ``mem`` and ``pagemap`` follow."""

    processes: list[Any]
    """Number and ranges of each."""
    pids: list[Any]
    """Number and pid of each."""
    saved: dict[int, list[Any]] = field(default_factory=dict)
    """What ``saved`` has told, by the number of the process."""
    runs_on: bool = False
    """Whether the processes go on as soon as this is done: what the other end lacks is copied."""


@record(frozen=True, kw_only=True)
class Standing(Message, op="standing", by="the source"):
    """The processes stand frozen for a checkpoint: what they have written may be copied while CRIU dumps them."""


@record(frozen=True, kw_only=True)
class FromDisk(Message, op="from_disk", by="the source", answered=(Done, Failed)):
    """In place of ``layout``: there are no processes, and their memory is that of a checkpoint."""

    directory: str
    processes: list[Any]
    """Number, pid in the images, and ranges of each."""


@record(frozen=True, kw_only=True)
class Saved(Message, op="saved", by="the source", answered=(Done,)):
    """These pages are served with these contents, whatever the memory holds by then."""

    pages: list[Any]
    """Number of the process, address and contents of each."""


@record(frozen=True, kw_only=True)
class All(Message, op="all", by="the page source"):
    """The pager has everything."""

    bytes: int = 0
    """Of memory that went after the freeze."""
    zeros: int = 0
    """Bytes of zeros, which were only named."""
    faults: int = 0
    """Pages that the guest has waited for."""


@record(frozen=True, kw_only=True)
class Lost(Message, op="lost", by="the page source"):
    """Memory cannot be read any more."""

    why: str


ORDERS = (Rounds, Standing, Layout, FromDisk, Saved)
