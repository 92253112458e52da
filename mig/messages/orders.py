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
    """The same for people."""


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
    """Seconds after which the move is given up; 0: none."""
    reason: str = ""
    """For the log and the events."""
    auto: bool = False
    """Whether a balancer asks, not a person."""
    by_hand: bool | None = None
    """Whether its user has ordered this very move: only then a program of the desktop leaves home."""
    memory_mode: str = field(default="auto", metadata={"key": "memory"})
    """How memory travels (``migrate --mode``, or ``leaving``)."""
    limit_bps: int = 0
    """Bits a second for memory that goes before the pause; 0: no limit."""
    hold_s: float = 0.0
    """Seconds for which no balancer moves it on."""
    stretch: bool = False
    """Whether nobody has said how long it may take: pre-copy does not count then."""
    frozen: bool | None = None
    """Whether the process stands frozen before its first instruction, in ``cgroup``."""
    cgroup: str | None = None
    saves: bool | None = None
    """Whether checkpoints may be taken of it from now on; it can then go into a cell at home, too."""
    save_s: float | None = None
    """Seconds from one checkpoint to the next, from now on; missing: as before."""
    strict: bool | None = None
    """With it: whether the guest ends if it does something else when it is started again."""
    keep: int | None = None
    """With it: as ``mosrun --keep``."""
    flags: dict[str, Any] | None = None
    """Where the job may run, to be kept with its checkpoints: as :attr:`mig.checkpoints.disk.About.flags`."""
    guarded: dict[str, Any] | None = None
    """Who guards the job, as :class:`mig.guard.state.Guarded`."""


@record(frozen=True, kw_only=True)
class Saved(Message, op="saved", by="the agent"):
    """It is on home's disk, or could not be taken."""

    ok: bool
    result: SaveResult | None = None
    error: ErrorMap | None = None


@record(frozen=True, kw_only=True)
class Save(Message, op="save", by="omdiscd", answered=(Saved,)):
    """Take a checkpoint of the guest now."""

    reason: str = ""
    """For the events."""


@record(frozen=True, kw_only=True)
class Revive(Message, op="revive", by="omdiscd", answered=(Moved,)):
    """Make the process stand for a guest that is a checkpoint, whose own process here is gone."""

    checkpoint: str
    """Its name."""
    ends: dict[int, int]
    """A descriptor of the process for each pipe and terminal of the guest."""
    trust: bool = False
    """Even if home has lost power since."""


@record(frozen=True, kw_only=True)
class Locked(Message, op="locked", by="the agent"):
    """It is done."""

    ok: bool = True


@record(frozen=True, kw_only=True)
class Lock(Message, op="lock", by="omdiscd", answered=(Locked,)):
    """Balancers leave the guest alone, or may move it again."""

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
