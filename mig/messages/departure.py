"""Keeper to home agent, while the keeper is the source of a move or checkpoint.

Home holds back input and packets, and hands over names and locks.
"""

from __future__ import annotations

from dataclasses import field
from typing import Any

from mig.errors import ErrorMap
from mig.messages.file_server import Original
from mig.messages.message import Message
from mig.model import HeldLock, MoveResult, NodeInfo
from mig.records import record


@record(frozen=True, kw_only=True)
class Progress(Message, op="progress", by="the keeper"):
    """The move has come to this step."""

    step: str


@record(frozen=True, kw_only=True)
class Doubt(Message, op="doubt", by="the keeper"):
    """The move is committed, and its destination does not answer."""

    error: str


@record(frozen=True, kw_only=True)
class Moved(Message, op="moved", by="the keeper"):
    """The move is over."""

    ok: bool
    result: MoveResult | None = None
    error: ErrorMap | None = None
    is_transient: bool | None = None
    """Whether the move failed because the guest changed after its inspection, so that a retry helps."""


@record(frozen=True, kw_only=True)
class Move(Message, op="move", by="the agent", answered=(Progress, Doubt, Moved)):
    """Be the source of the guest's move to another node."""

    to: NodeInfo
    request: dict[str, Any]
    """The agent's part of ``prepare``, to be passed on as it is."""
    timeout: float = 0.0
    """Seconds after which the move is aborted; 0 for no limit."""
    stretch: bool = False
    """Whether the timeout is a default, against which pre-copy time does not count."""
    memory: tuple[str, int] = ("auto", 0)
    """The memory transfer mode, and the rate limit in bits per second."""
    part: int | None = None
    """The child to split off, in place of moving the whole guest (:mod:`mig.messages.split`)."""


@record(frozen=True, kw_only=True)
class Marked(Message, op="marked", by="the agent"):
    """The agent has set the checkpoint mark."""


@record(frozen=True, kw_only=True)
class Mark(Message, op="mark", by="the keeper", answered=(Marked,)):
    """Set the checkpoint mark in home's logs: the guest is frozen and dumped, and all its output has reached home."""

    number: int
    pids: list[int] | None = None
    """The processes in the checkpoint, as the guest sees them."""
    temporary: list[bytes] | None = None
    """The paths in its images that a boot would remove. No request tells home of a working directory."""


@record(frozen=True, kw_only=True)
class Saved(Message, op="saved", by="the keeper"):
    """The checkpoint is finished: the agent has received it, or ``error`` is set. The guest continues to run."""

    number: int
    pause_ms: float = 0.0
    bytes: int = 0
    """Bytes that were sent."""
    error: ErrorMap | None = None


@record(frozen=True, kw_only=True)
class Save(Message, op="save", by="the agent", answered=(Saved,)):
    """Take a checkpoint of the guest, and send it by a channel."""

    number: int
    request: dict[str, Any]
    """The agent's part of ``prepare``, which says how to reach home."""
    ahead: bool = False
    """Whether memory may come ahead of the images."""


@record(frozen=True, kw_only=True)
class Held(Message, op="held", by="the agent"):
    """The agent has stopped sending input, and none is in flight."""

    misnamed: list[str] = field(default_factory=list)
    """Open files of the guest that were renamed or replaced at home."""
    databases: list[str] = field(default_factory=list)
    """SQLite databases that the guest has open under two device numbers, which a restore would not keep apart."""


@record(frozen=True, kw_only=True)
class Hold(Message, op="hold", by="the keeper", answered=(Held,)):
    """Send no more input: the guest is about to be frozen."""

    ports: list[int] = field(default_factory=list)
    """The guest's listening ports, at which new connections must wait."""
    quiet: bool = False
    """Whether the guest has no network sockets, so that no packets need to reach its cell any more."""


@record(frozen=True, kw_only=True)
class NetworkHeld(Message, op="network held", by="the agent"):
    """The agent has applied ``hold network`` or ``let finish``."""


@record(frozen=True, kw_only=True)
class HoldNetwork(Message, op="hold network", by="the keeper", answered=(NetworkHeld,)):
    """Queue the packets for the frozen guest's sockets at home."""

    connections: list[tuple[str, tuple[str, int], tuple[str, int]]] = field(default_factory=list)
    """Protocol, local endpoint and remote endpoint of each connection."""
    pids: list[int] | None = None
    """At home only: the guest's processes, which own the sockets."""


@record(frozen=True, kw_only=True)
class Packets(Message, op="packets", by="the agent"):
    """The guest's packets at home."""

    waiting: int = 0
    """Bytes of kernel memory that home's queues hold, if there may be datagrams among them."""
    carried: tuple[int, int] | None = None
    """Bytes that home has put into the tunnel of the keeper's cell, and has taken from it; missing: there is none."""


@record(frozen=True, kw_only=True)
class AskPackets(Message, op="ask packets", by="the keeper", answered=(Packets,)):
    """Count the guest's packets at home."""


@record(frozen=True, kw_only=True)
class LetFinish(Message, op="let finish", by="the keeper", answered=(NetworkHeld,)):
    """Keep routing connections that the guest has closed to this host, which still sends their remaining data after the move."""

    connections: list[tuple[str, tuple[str, int], tuple[str, int]]]
    """Protocol, local endpoint and remote endpoint of each connection."""
    unsent: int | None = None
    """As in :class:`Unsent`, which an older keeper never sends."""


@record(frozen=True, kw_only=True)
class Unsent(Message, op="unsent", by="the keeper"):
    """The peers of the connections that the guest has closed on this earlier host have yet to acknowledge ``size`` bytes."""

    size: int


@record(frozen=True, kw_only=True)
class Unhold(Message, op="unhold", by="the keeper"):
    """Resume the guest's input, because the move was aborted."""


@record(frozen=True, kw_only=True)
class Expired(Message, op="expired", by="the agent"):
    """The cached directory entries have been invalidated."""

    keeps: bool = False
    """Whether the agent knows ``keep names``."""
    knows: bool = False
    """Whether the agent knows ``replaced``."""
    misnamed: list[str] = field(default_factory=list)
    """Open files of the guest that were renamed or replaced at home."""
    originals: list[Original] = field(default_factory=list)
    """Unlinked files that the guest shares with processes at home."""
    error: str = ""
    """Why the move must be rolled back, if it must."""
    rest: dict[int, bytes] | None = None
    """The unread input in ``real_pipes``, which the keeper must send with the images."""


@record(frozen=True, kw_only=True)
class Expire(Message, op="expire", by="the keeper", answered=(Expired,)):
    """Invalidate the directory entries that the destination may have cached before the freeze."""

    leaves: list[int] | None = None
    """At home only: processes of the guest, which have named pipes open."""
    unread: dict[int, int] | None = None
    """With ``leaves``: the unread bytes in each of the guest's pipes, by inode."""
    real_pipes: list[int] | None = None
    """With ``leaves``: the IDs of the externals that are not proxied."""
    heard: bool = True
    """Whether to include entries for which the host would get an invalidation on a change anyway."""


@record(frozen=True, kw_only=True)
class Replaced(Message, op="replaced", by="the agent"):
    """The paths of the guest's open files that refer to other files now."""

    names: list[str]


@record(frozen=True, kw_only=True)
class AskReplaced(Message, op="replaced", by="the keeper", answered=(Replaced,)):
    """Ask which of the paths that the copy has reopened refer to other files than before."""


@record(frozen=True, kw_only=True)
class NamesKept(Message, op="names kept", by="the agent"):
    """The socket files named in ``keep names`` have been saved."""

    count: int


@record(frozen=True, kw_only=True)
class KeepNames(Message, op="keep names", by="the keeper", answered=(NamesKept,)):
    """Save the socket files at these paths of the guest, before the copy rebinds the paths."""

    names: list[str]


@record(frozen=True, kw_only=True)
class NamesAreBack(Message, op="names are back", by="the agent"):
    """The saved socket files have been restored."""


@record(frozen=True, kw_only=True)
class NamesBack(Message, op="names back", by="the keeper", answered=(NamesAreBack,)):
    """Restore the saved socket files of the guest, because the move was aborted."""


@record(frozen=True, kw_only=True)
class Locks(Message, op="locks", by="the agent"):
    """The guest's file locks, as home's file server reports them."""

    locks: list[HeldLock] = field(default_factory=list)


@record(frozen=True, kw_only=True)
class AskLocks(Message, op="locks", by="the keeper", answered=(Locks,)):
    """List the guest's file locks."""


@record(frozen=True, kw_only=True)
class Unlocked(Message, op="unlocked", by="the agent"):
    """The guest's locks are ready for its copy to take."""


@record(frozen=True, kw_only=True)
class Unlock(Message, op="unlock", by="the keeper", answered=(Unlocked,)):
    """Allow the guest's copy to take the guest's file locks, which it is about to request."""


@record(frozen=True, kw_only=True)
class Relocked(Message, op="relocked", by="the agent"):
    """The guest holds its locks again."""


@record(frozen=True, kw_only=True)
class Relock(Message, op="relock", by="the keeper", answered=(Relocked,)):
    """Return the file locks to the guest, because the move was aborted."""


@record(frozen=True, kw_only=True)
class Inherited(Message, op="inherited", by="the agent"):
    """The agent has applied ``inherit``."""

    whole: bool = False
    """Whether the copy inherits all kinds of locks, not only POSIX record locks."""


@record(frozen=True, kw_only=True)
class Inherit(Message, op="inherit", by="the keeper", answered=(Inherited,)):
    """At home only: let the guest's copy inherit the locks of these frozen processes. An empty list means that the move was aborted."""

    pids: list[int]


@record(frozen=True, kw_only=True)
class Leave(Message, op="leave", by="the agent"):
    """The agent has applied ``leaves``."""


@record(frozen=True, kw_only=True)
class Leaves(Message, op="leaves", by="the keeper", answered=(Leave,)):
    """At home only: name the processes of the departing guest, so that the file server uses their current credentials."""

    pids: list[int]
