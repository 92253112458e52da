"""Source of a move to its dump helper.

The source (the home agent or keeper that a process leaves) runs a helper that requests the dump from CRIU (``mig.criu.dump_helper``).
"""

from __future__ import annotations

from dataclasses import field
from typing import Any

from mig.messages.message import Message
from mig.model import Mapped
from mig.records import record


@record(frozen=True, kw_only=True)
class Memory(Mapped):
    """The part of the processes' memory that CRIU's images are to contain."""

    mode: str = "full"
    """``full`` for everything; ``hidden`` to omit the large private mappings of the processes in ``pids``."""
    pids: list[int] = field(default_factory=list)
    """The processes whose memory is omitted, by their PIDs as CRIU sees them."""


@record(frozen=True, kw_only=True)
class Started(Message, op="started", by="the helper"):
    """The helper has finished its imports, and CRIU is running."""


@record(frozen=True, kw_only=True)
class Failed(Message, op="failed", by="the helper"):
    """The request failed, and the helper exits."""

    message: str
    first_error: str = ""
    """The line of CRIU's log that names the cause."""
    reasons: list[str] = field(default_factory=list)
    hint: str = ""
    killed: bool = False
    """Whether CRIU died in the middle of the dump."""
    loss: str = ""
    """What the process has lost, although it runs on."""


@record(frozen=True, kw_only=True)
class Begin(Message, by="the source", answered=(Started, Failed)):
    """The helper's command-line argument, as JSON. The message has no ``op``."""

    img_fd: int
    """The descriptor of the directory for the images."""
    sock: int
    """The descriptor of the socket for all further messages."""
    alive: int
    """The descriptor of a pipe whose EOF tells the source that the helper and CRIU have exited."""
    parent: int
    """The source's pid."""
    cell_init: int | None = None
    """The first process of the cell in which the helper is to work."""
    base: str | None = None
    """The directory in which CRIU is installed."""
    sandbox: str | None = None
    """For a sandboxed tree, the root directory of its view as /proc shows it, or "" if it has no view."""
    owner: list[int] | None = None
    """The UID, GID and supplementary groups with which to reach the files that are denied to root."""


@record(frozen=True, kw_only=True)
class Looked(Message, op="looked", by="the helper"):
    """The helper has inspected the process tree."""

    bytes: int
    """Bytes of memory that can be hidden from CRIU. A source that was started before an upgrade needs it."""
    mapped: dict[str, bool] = field(default_factory=dict)
    """The names of the files that the tree has mapped, and whether only privately."""


@record(frozen=True, kw_only=True)
class Look(Message, op="look", by="the source", answered=(Looked, Failed)):
    """Inspect the process tree ahead of its freeze, to shorten the pause."""

    pids: list[int]
    """The processes whose memory will be hidden from CRIU."""
    root: int = 0


@record(frozen=True, kw_only=True)
class Dumped(Message, op="dumped", by="the helper"):
    """CRIU has written the images."""

    ms: dict[str, float]
    """Milliseconds that each phase took: ``hide``, ``criu``, ``rest``."""
    pages_bytes: int
    """Bytes of memory in the images."""
    hidden: list[Any]
    """Pid, as in the images, and ranges of each process whose memory is hidden."""
    links: int
    """The number of temporary hard links that were created for the restore."""
    starts: dict[int, int]
    """Each process's start time in clock ticks, as the process itself sees it."""
    same_mapped: bool = False
    """Whether the paths reported by ``look`` that are still mapped refer to the same files."""


@record(frozen=True, kw_only=True)
class Dump(Message, op="dump", by="the source", answered=(Dumped, Failed)):
    """Dump this frozen process tree."""

    pid: int
    freeze_cgroup: str
    """The cgroup in which the tree is frozen."""
    memory: Memory
    external: list[str]
    """CRIU's names for the external resources that will be passed to the restore."""
    connected: bool = False
    """Whether the tree has TCP or UDP sockets."""
    shared: list[tuple[int, int]] = field(default_factory=list)
    """Device and inode of each shared memory area to omit from the images."""
    plain: bool = False
    """Whether a ``plain`` message follows."""
    orphans: list[int] = field(default_factory=list)
    """Processes whose parents have exited, to be dumped with the tree."""


@record(frozen=True, kw_only=True)
class Plain(Message, op="plain", by="the source"):
    """The TCP connections to omit from the images. The source selects them while the helper prepares the dump."""

    each: list[tuple[int, int]]
    """Device and inode of each socket, in ascending order."""


@record(frozen=True, kw_only=True)
class Rechecked(Message, op="rechecked", by="the helper"):
    """The helper has read the flags of the mappings again."""

    changed: list[int]
    """The processes whose images have outdated flags."""


@record(frozen=True, kw_only=True)
class Recheck(Message, op="recheck", by="the source", answered=(Rechecked, Failed)):
    """After the dump, verify the flags of the mappings, which were read before the freeze."""

    sealed: list[int]
    """The processes whose seals and protection keys the source has saved."""


@record(frozen=True, kw_only=True)
class Forgotten(Message, op="forgotten", by="the helper"):
    """The temporary hard links have been removed."""


@record(frozen=True, kw_only=True)
class Forget(Message, op="forget", by="the source", answered=(Forgotten,)):
    """Remove the temporary hard links, because there will be no restore."""
