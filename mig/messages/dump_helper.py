"""Source of a move to its dump helper.

The home agent or keeper that a process leaves has a helper that asks CRIU for the dump (``mig.criu.dump_helper``).
"""

from __future__ import annotations

from dataclasses import field
from typing import Any

from mig.messages.message import Message
from mig.model import Mapped
from mig.records import record


@record(frozen=True, kw_only=True)
class Memory(Mapped):
    """What the images are to hold of memory."""

    mode: str = "full"
    """``full``: everything; ``hidden``: not the large private memory of some."""
    pids: list[int] = field(default_factory=list)
    """Of these, numbered as CRIU sees them."""


@record(frozen=True, kw_only=True)
class Started(Message, op="started", by="the helper"):
    """CRIU runs, everything is imported."""


@record(frozen=True, kw_only=True)
class Failed(Message, op="failed", by="the helper"):
    """It is not done, and the helper ends."""

    message: str
    first_error: str = ""
    """The line of CRIU's log that names the cause."""
    reasons: list[str] = field(default_factory=list)
    hint: str = ""
    killed: bool = False
    """Whether CRIU died in the middle of the dump."""


@record(frozen=True, kw_only=True)
class Begin(Message, by="the source", answered=(Started, Failed)):
    """The helper's argument, as JSON.  It has no ``op``."""

    img_fd: int
    """The descriptor of the directory for the images."""
    sock: int
    """That of the socket for what follows."""
    alive: int
    """That of a pipe which tells by its end that helper and CRIU have ended."""
    parent: int
    """The source's pid."""
    cell_init: int | None = None
    """The first process of the cell in which the helper is to work."""
    base: str | None = None
    """Where CRIU is."""


@record(frozen=True, kw_only=True)
class Looked(Message, op="looked", by="the helper"):
    """It has looked."""

    bytes: int
    """That can be hidden."""
    mapped: dict[str, bool] = field(default_factory=dict)
    """The names of the files that the tree has mapped, and whether only privately."""


@record(frozen=True, kw_only=True)
class Look(Message, op="look", by="the source", answered=(Looked, Failed)):
    """The tree will be frozen next: read now what need not be read then."""

    pids: list[int]
    """Whose memory will be hidden."""
    root: int = 0


@record(frozen=True, kw_only=True)
class Dumped(Message, op="dumped", by="the helper"):
    """The images are there."""

    ms: dict[str, float]
    """Milliseconds that it took, by part: ``hide``, ``criu``, ``rest``."""
    pages_bytes: int
    """Bytes of memory in the images."""
    hidden: list[Any]
    """Pid, as in the images, and ranges of each process whose memory is hidden."""
    links: int
    """Names that were made for the restore."""
    starts: dict[int, int]
    """When each process was started, in ticks, as it sees it itself."""
    same_mapped: bool = False
    """Whether the names of what was mapped at ``look`` stand for the same files, as far as they are mapped still."""


@record(frozen=True, kw_only=True)
class Dump(Message, op="dump", by="the source", answered=(Dumped, Failed)):
    """Dump this tree, which stands frozen."""

    pid: int
    freeze_cgroup: str
    """In which it does."""
    memory: Memory
    external: list[str]
    """CRIU's names of what the restore will be given."""
    connected: bool = False
    """Whether it has sockets of TCP or UDP."""
    shared: list[tuple[int, int]] = field(default_factory=list)
    """Device and inode of each area of shared memory that the images are to lack."""
    plain: bool = False
    """Whether ``plain`` follows."""


@record(frozen=True, kw_only=True)
class Plain(Message, op="plain", by="the source"):
    """The connections that the images are to lack.  They are chosen while the helper gets ready."""

    each: list[tuple[int, int]]
    """Device and inode, in ascending order."""


@record(frozen=True, kw_only=True)
class Forgotten(Message, op="forgotten", by="the helper"):
    """It is done."""


@record(frozen=True, kw_only=True)
class Forget(Message, op="forget", by="the source", answered=(Forgotten,)):
    """There will be no restore: remove the names that were made for it."""
