"""Source of a move to its page source.

The source (the home agent or keeper that a process leaves) runs a helper that reads and sends the process's memory
(``mig.memory.source_main``). If the helper dies, its replacement receives the same messages again.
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
    """The secret that the destination's pager must present."""


@record(frozen=True, kw_only=True)
class Failed(Message, op="failed", by="the page source"):
    """The request to the page source failed."""

    error: str


@record(frozen=True, kw_only=True)
class Done(Message, op="done", by="the page source"):
    """The request succeeded. After ``rounds``, the fields hold the pre-copy statistics."""

    rounds: int = 0
    """The number of pre-copy rounds."""
    wire: int = 0
    """Bytes that were sent over the network."""
    bytes: int = 0
    """Bytes of memory that were sent or copied, before compression."""
    why: str = ""
    """Why some memory was left out of pre-copy."""


@record(frozen=True, kw_only=True)
class Rounds(Message, op="rounds", by="the source", answered=(Done, Failed)):
    """Pre-copy memory in rounds while the processes run."""

    processes: list[Any]
    """Index, PID and ranges of each process."""
    limit_bps: int
    """The rate limit in bits per second; 0 for none."""
    max_rounds: int
    to_the_end: bool
    """Whether all memory must be sent before the guest resumes."""
    wait_s: float = 0.0
    """Seconds that the other end may take to connect; 0: as long as a pager needs."""


@record(frozen=True, kw_only=True)
class Layout(Message, op="layout", by="the source", answered=(Done, Failed)):
    """Describe the frozen processes' memory that CRIU's images omit. Descriptors of each process's ``mem`` and ``pagemap`` follow."""

    processes: list[Any]
    """Index and ranges of each process."""
    pids: list[Any]
    """Index and PID of each process."""
    saved: dict[int, list[Any]] = field(default_factory=dict)
    """The pages from earlier ``saved`` messages, by process index."""
    runs_on: bool = False
    """Whether the processes resume right after the reply, so that the pages that the receiver lacks must be copied first."""


@record(frozen=True, kw_only=True)
class Standing(Message, op="standing", by="the source"):
    """The processes are frozen for a checkpoint, so their dirty pages may be copied while CRIU dumps them."""


@record(frozen=True, kw_only=True)
class FromDisk(Message, op="from_disk", by="the source", answered=(Done, Failed)):
    """Serve the memory of a checkpoint on disk, instead of that of live processes. Replaces ``layout``."""

    directory: str
    processes: list[Any]
    """Index, PID in the images, and ranges of each process."""


@record(frozen=True, kw_only=True)
class Saved(Message, op="saved", by="the source", answered=(Done,)):
    """These pages are served with these contents, whatever the memory holds by then."""

    pages: list[Any]
    """Process index, address and contents of each page."""


@record(frozen=True, kw_only=True)
class All(Message, op="all", by="the page source"):
    """The pager has received all memory."""

    bytes: int = 0
    """Bytes of memory that were sent after the freeze."""
    zeros: int = 0
    """Bytes of zero pages, which were sent without contents."""
    faults: int = 0
    """Pages that the guest has waited for."""


@record(frozen=True, kw_only=True)
class Lost(Message, op="lost", by="the page source"):
    """Memory cannot be read any more."""

    why: str


ORDERS = (Rounds, Standing, Layout, FromDisk, Saved)
