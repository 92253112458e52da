"""Agents and keeper, about splitting a child off its guest.

The child's new agent sends ``split`` to the control socket of the guest's agent, and then talks to it over a socket of their own. The
guest's agent passes the move on to its keeper, which is the source. Both connections also carry ``move``, ``progress``, ``doubt`` and
``moved`` of :mod:`mig.messages.home`; the agents' carries ``stopped``, ``continued``, ``signal`` and ``child signal`` too.
"""

from __future__ import annotations

from dataclasses import field

from mig.messages.children import Origin
from mig.messages.departure import Expired, Held
from mig.messages.message import Message
from mig.model import ProcessFacts
from mig.records import record


@record(frozen=True, kw_only=True)
class Accepted(Message, op="split accepted", by="the guest's agent"):
    """The guest's agent has taken its end of the socket."""


@record(frozen=True, kw_only=True)
class Split(Message, op="split", by="the child's agent", answered=(Accepted,)):
    """Prepare to split child ``pid`` off. ``fd`` is a descriptor of process ``agent``: the socket for all further messages."""

    pid: int
    agent: int
    fd: int


@record(frozen=True, kw_only=True)
class Part(Message, op="part", by="the keeper"):
    """The facts of a child and its descendants, and what connects them to the rest of the guest."""

    facts: ProcessFacts
    outputs: dict[int, int] = field(default_factory=dict)
    """For each of its pipes that leads to home, the ID of that external of the guest."""
    relayed: list[int] = field(default_factory=list)
    """Its pipes that lead to the rest of the guest. All others are empty and have no writer."""
    exclusive: list[int] = field(default_factory=list)
    """Those of ``relayed`` of which it is the only writer."""
    files: list[int] = field(default_factory=list)
    """For each of its shared files, the index among those of the guest."""


@record(frozen=True, kw_only=True)
class AskPart(Message, op="part?", by="the guest's agent", answered=(Part,)):
    """Inspect child ``pid`` for a split."""

    pid: int
    program: str
    """The path of the reverse deputy's program at home."""
    dry_run: bool = False
    late_signals: bool | None = None
    """Whether the agent passes on a :class:`LateSignal`."""


@record(frozen=True, kw_only=True)
class LateSignal(Message, op="late signal", by="the keeper"):
    """The original of the part's descendant ``pid`` has received a signal after its dump."""

    pid: int
    sig: int
    origin: Origin | None = None


@record(frozen=True, kw_only=True)
class Offer(Message, op="offer part", by="the guest's agent"):
    """The child can be split off. Its externals and shared files name descriptors of the guest's agent."""

    facts: ProcessFacts
    where: str
    link: int
    """The agent's descriptor of the link to the child's deputy."""
    relatives: list[int] = field(default_factory=list)
    """The other processes of the job, as far as the guest's agent knows them."""
    watches_parent: bool | None = None
    """Whether the guest's agent sends ``orphaned``. An older one does so only after ``parent death signal``."""


@record(frozen=True, kw_only=True)
class Orphaned(Message, op="orphaned", by="the guest's agent"):
    """The part's parent has exited."""

    is_late: bool = False
    """Whether it had before the part's first ``parent death signal``."""


@record(frozen=True, kw_only=True)
class HoldPart(Message, op="hold part", by="the keeper", answered=(Held,)):
    """The child is about to be frozen, so signals must wait."""


@record(frozen=True, kw_only=True)
class SyncPart(Message, op="sync part", by="the keeper, and the guest's agent", answered=(Expired,)):
    """The child is frozen. Deliver its output, and invalidate what the destination has cached of home's files."""


@record(frozen=True, kw_only=True)
class CancelSplit(Message, op="cancel split", by="the guest's agent"):
    """The child's agent is gone. Abort the split unless it is committed."""


@record(frozen=True, kw_only=True)
class GivenAway(Message, op="given away", by="the guest's agent"):
    """Signals for the part's descendants are no longer passed on."""

    since_ns: int
    """Home's monotonic time."""


@record(frozen=True, kw_only=True)
class Ended(Message, op="part ended", by="the child's agent"):
    """The child has exited with this wait status, and its output is delivered."""

    status: int
    has_survivors: bool = False


@record(frozen=True, kw_only=True)
class RunningParts(Message, op="running parts", by="the guest's agent"):
    """To the guest's keeper: the parts whose first process has not ended yet (:mod:`mig.cell.split.killed_parts`)."""

    pids: list[int]


@record(frozen=True, kw_only=True)
class Relatives(Message, op="relatives", by="the child's agent"):
    """To the part's keeper: the other processes of the job that need a placeholder in the cell."""

    groups: dict[int, int]
    """The process group of each, by its PID."""
    continued: list[int] = field(default_factory=list)
    """Those that the part has stopped, and that run again."""


@record(frozen=True, kw_only=True)
class RelativeSignal(Message, op="relative signal", by="the part's keeper"):
    """The part has sent a signal to another process of its job, or to a process group."""

    sig: int
    pid: int = 0
    group: int = 0
    skip: list[int] = field(default_factory=list)
    """The members of ``group`` that have a placeholder, and so a message of their own."""
    origin: Origin | None = None
