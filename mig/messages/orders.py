"""omdiscd to a home agent.

The omdiscd of a host that has the guest gives these orders to home's, which passes them on.
"""

from __future__ import annotations

from dataclasses import field
from typing import Any

from mig.errors import ErrorMap
from mig.messages.message import Message
from mig.messages.watch import Failed, Look, Looked
from mig.model import MoveResult, NodeInfo, SaveResult
from mig.records import record


@record(frozen=True, kw_only=True)
class Progress(Message, op="progress", by="the agent"):
    """The move has come to another step."""

    step: str
    """A step of ``mig.migration.machine.Step``, or ``go``."""
    text: str = ""
    """The step in human-readable form."""


@record(frozen=True, kw_only=True)
class Moved(Message, op="moved", by="the agent"):
    """The move is over, or its outcome is not known for now."""

    ok: bool
    result: MoveResult | None = None
    error: ErrorMap | None = None


@record(frozen=True, kw_only=True)
class Move(Message, op="move", by="omdiscd", answered=(Progress, Moved)):
    """Move the guest."""

    to: NodeInfo
    kind: str = field(default="remote", metadata={"key": "mode"})
    """``remote``: to another node than home; ``home``; ``store``: its images onto home's disk."""
    timeout: float = 0.0
    """Seconds after which the move is aborted; 0 for no limit."""
    reason: str = ""
    """The reason for the move, for the log and the events."""
    auto: bool = False
    """Whether a balancer asks, not a person."""
    by_hand: bool | None = None
    """Whether the guest's user ordered this particular move. A desktop program leaves home only then."""
    memory_mode: str = field(default="auto", metadata={"key": "memory"})
    """The memory transfer mode (``migrate --mode``, or ``leaving``)."""
    limit_bps: int = 0
    """The rate limit for pre-copy, in bits per second; 0 for none."""
    hold_s: float = 0.0
    """Seconds for which no balancer may move the guest again."""
    stretch: bool = False
    """Whether the timeout is a default, against which pre-copy time does not count."""
    frozen: bool | None = None
    """Whether the process is frozen in ``cgroup`` before its first instruction."""
    cgroup: str | None = None
    saves: bool | None = None
    """Whether the guest may be checkpointed from now on. It can then run in a cell at home, too."""
    save_s: float | None = None
    """Seconds from one checkpoint to the next, from now on; missing: as before."""
    strict: bool | None = None
    """With ``save_s``: whether the guest is killed if it behaves differently after a restart."""
    keep: int | None = None
    """With ``save_s``: the number of checkpoints to keep, as in ``mosrun --keep``."""
    flags: dict[str, Any] | None = None
    """Where the job may run, to be kept with its checkpoints: as :attr:`mig.checkpoints.disk.About.flags`."""
    guarded: dict[str, Any] | None = None
    """Who guards the job, as :class:`mig.guard.state.Guarded`."""
    parent: int | None = None
    """The guest from which the process, a child of it, is to be split off."""


@record(frozen=True, kw_only=True)
class Saved(Message, op="saved", by="the agent"):
    """The checkpoint is on home's disk, or could not be taken."""

    ok: bool
    result: SaveResult | None = None
    error: ErrorMap | None = None


@record(frozen=True, kw_only=True)
class Save(Message, op="save", by="omdiscd", answered=(Saved,)):
    """Take a checkpoint of the guest now."""

    reason: str = ""
    """The reason for the checkpoint, for the events."""


@record(frozen=True, kw_only=True)
class Revive(Message, op="revive", by="omdiscd", answered=(Moved,)):
    """Make the agent's process the deputy of a checkpointed guest whose original deputy no longer exists."""

    checkpoint: str
    """The checkpoint's name."""
    ends: dict[int, int]
    """A descriptor of the process for each pipe and terminal of the guest."""
    trust: bool = False
    """Whether to restart even if home has lost power since the checkpoint."""


@record(frozen=True, kw_only=True)
class Locked(Message, op="locked", by="the agent"):
    """The acknowledgment of ``lock`` or ``alone``."""

    ok: bool = True


@record(frozen=True, kw_only=True)
class Lock(Message, op="lock", by="omdiscd", answered=(Locked,)):
    """Forbid (``on``) or allow balancers to move the guest."""

    on: bool


@record(frozen=True, kw_only=True)
class Alone(Message, op="alone", by="omdiscd", answered=(Locked,)):
    """The guest has no guard any more, and needs nobody's permission to run."""


@record(frozen=True, kw_only=True)
class Node(Message, op="node", by="omdiscd"):
    """A node's state has changed.  No answer."""

    name: str
    state: str
    """``alive``, ``suspect``, ``dead`` or ``left``."""
    boot: str = ""


ORDERS = (Move, Save, Revive, Lock, Alone, Look, Node)
ANSWERS = (Progress, Moved, Saved, Locked, Looked, Failed)
