"""omdiscd to omdiscd.

A node accepts any number of these requests on one connection to port 7230. ``prepare`` dedicates the connection to a move, ``order`` and
``steer`` to one command. Gossip uses UDP instead (docs/internals/gossip.md).
"""

from __future__ import annotations

from dataclasses import field
from typing import Any

from mig.errors import ErrorMap
from mig.messages.message import Message
from mig.messages.orders import Moved, Progress
from mig.model import EventMap, NodeInfo, ProcessFacts
from mig.records import record


@record(frozen=True, kw_only=True)
class Info(Message, op="info", by="the node that is asked"):
    """The current state of the replying node."""

    node: NodeInfo
    reserved_k: float = 0.0
    """Running threads for which the node has reserved capacity, or that are moving to it."""
    reserved_mem: int = 0
    """Bytes of memory that the node has reserved for the same processes."""
    now: float | None = None
    """The node's clock, in Unix time."""
    silent_for: float | None = None
    """Seconds since the node last received a UDP datagram from the requester."""


@record(frozen=True, kw_only=True)
class AskInfo(Message, op="info", by="any node", answered=(Info,)):
    """Request a node's current state."""

    who: str = ""
    """The process (``HOME-PID``) whose own reservation, if any, is left out of the reply."""


@record(frozen=True, kw_only=True)
class Considered(Message, op="considered", by="the node that is asked"):
    """The node's reasons to refuse the process or job; empty if it would accept."""

    reasons: list[str] = field(default_factory=list)


@record(frozen=True, kw_only=True)
class Consider(Message, op="consider", by="a process's node", answered=(Considered,)):
    """Would you take this process?  Nothing is reserved or prepared."""

    facts: ProcessFacts
    home: NodeInfo


@record(frozen=True, kw_only=True)
class Reserved(Message, op="reserved", by="the node that is asked"):
    """Whether the node has reserved capacity. A reservation lasts ten seconds."""

    ok: bool
    reasons: list[str] = field(default_factory=list)
    """Why the reservation was refused."""
    wait: bool = False
    """Whether capacity will be available shortly."""


@record(frozen=True, kw_only=True)
class Reserve(Message, op="reserve", by="a balancer", answered=(Reserved,)):
    """Reserve capacity for a process that is about to move to the node."""

    who: str
    """The process, as ``HOME-PID``."""
    k: float
    """The number of running threads of the process."""
    mem: int
    """The memory of the process, in bytes."""
    start: bool = False
    """Whether the process is a job that has not started, and so is cheap to transfer."""


@record(frozen=True, kw_only=True)
class Verdict(Message, op="answer", by="the destination's omdiscd"):
    """The outcome of a move at its destination."""

    mid: str
    state: str = ""
    """``running``, ``aborted``, or ``pending`` while its keeper has not decided."""


@record(frozen=True, kw_only=True)
class AskVerdict(Message, op="ask", by="the source of a move", answered=(Verdict,)):
    """Ask whether the guest's copy is running, after the reply to ``go`` was lost."""

    mid: str


@record(frozen=True, kw_only=True)
class Forgotten(Message, op="forgotten", by="the destination's omdiscd"):
    """The destination has discarded the move's verdict."""

    mid: str


@record(frozen=True, kw_only=True)
class Known(Message, op="known", by="the source of a move", answered=(Forgotten,)):
    """The verdict has arrived: nobody will ask about this move any more."""

    mid: str


@record(frozen=True, kw_only=True)
class Settled(Message, op="settled", by="the source's omdiscd"):
    """The moves among those requested whose verdict the source will never ask for again."""

    mids: list[str]


@record(frozen=True, kw_only=True)
class AskSettled(Message, op="settled", by="the destination's omdiscd", answered=(Settled,)):
    """``known`` has not come for these moves: may their verdicts be forgotten?"""

    mids: list[str]


@record(frozen=True, kw_only=True)
class Events(Message, op="events", by="the node that is asked"):
    """The requested events, at most 500."""

    events: list[EventMap]
    now: float
    """The current time on the replying node's clock, which the events' timestamps use."""


@record(frozen=True, kw_only=True)
class AskEvents(Message, op="events", by="the node that collects them", answered=(Events,)):
    """Request another node's event log."""

    after: float | None = None
    """The time of the last event already received, by the clock of the node that is asked."""
    age: float | None = None
    """If no event was received yet: the maximum age of the events, in seconds."""


@record(frozen=True, kw_only=True)
class Processes(Message, op="processes", by="the node that is asked"):
    """The node's jobs and guests of all users, and the checkpoints that were asked for."""

    guests: list[dict[str, Any]]
    checkpoints: list[dict[str, Any]] = field(default_factory=list)


@record(frozen=True, kw_only=True)
class AskProcesses(Message, op="processes", by="any node", answered=(Processes,)):
    """List your jobs and guests."""

    checkpoints_of: int | None = None
    """Also list the checkpoints of this user id; 0: of all users."""


@record(frozen=True, kw_only=True)
class Order(Message, op="order", by="a guest's host", answered=(Progress, Moved)):
    """Forward a command from a guest's host to the guest's home agent."""

    pid: int
    """The guest's PID at home."""
    where: str
    """The name of the host."""
    order: dict[str, Any]
    """``move`` or ``lock``, as omdiscd gives them to a home agent."""


@record(frozen=True, kw_only=True)
class Item(Message, op="item", by="the node that is steered"):
    """A progress item of a ``steer`` command, as ``mosctl`` shows it."""

    item: dict[str, Any]


@record(frozen=True, kw_only=True)
class Done(Message, op="done", by="the node that is steered"):
    """The final result of a ``steer`` command."""

    ok: bool
    result: dict[str, Any] | None = None
    error: ErrorMap | None = None


@record(frozen=True, kw_only=True)
class Steer(Message, op="steer", by="a node whose root orders it", answered=(Item, Done)):
    """Run an administrator's ``block``, ``noblock`` or ``expel`` on another node."""

    do: str
    """``block``, ``noblock`` or ``expel``."""
    fast: bool | None = None
    """With ``expel``: whether to send all guests home at once."""


@record(frozen=True, kw_only=True)
class WouldGuard(Message, op="would guard", by="a job's home", answered=(Considered,)):
    """Would you be the guard of this job?"""

    pid: int
    uid: int
    gid: int


@record(frozen=True, kw_only=True)
class Guard(Message, op="guard", by="a home agent"):
    """Start replicating a checkpoint to the guard; see :mod:`mig.messages.guard`."""

    about: dict[str, Any]
    """As :class:`mig.checkpoints.disk.About`."""


@record(frozen=True, kw_only=True)
class Fetch(Message, op="fetch", by="a job's home"):
    """Fetch from the guard the results of a job that exited there after a failover; see :mod:`mig.messages.guard`."""

    job: str
    lacks: bool = False
    """Whether the job is instead still running and waits for files, which the guard should request."""
    checkpoint: bool = False
    """Whether home instead wants the guard's checkpoint, because there was no failover and its own are lost."""


@record(frozen=True, kw_only=True)
class Permit(Message, op="permit", by="the guard or a witness"):
    """Grant or deny home a lease of :data:`mig.guard.quorum.PERMIT_S` seconds to run the job."""

    ok: bool
    taken: bool = False
    """Whether the guard has taken over."""
    ended: int | None = None
    """After a failover: the job's wait(2) status, if it has exited at the guard."""
    free: bool = False
    """Whether the sender is leaving the pool, so that home needs no lease until it asks again. Sent unsolicited."""
    lacks: bool = False
    """After a failover: whether the job waits for a file that only home has."""
    mark: int | None = None
    """After a failover: the checkpoint from which the job was restarted."""


@record(frozen=True, kw_only=True)
class AskPermit(Message, op="permit", by="a job's home", answered=(Permit,)):
    """Request a lease to run the job from its guard or a witness."""

    job: str
    back: int = 0
    """If not 0, the number with which home announces its return after an absence."""


@record(frozen=True, kw_only=True)
class Word(Message, op="word", by="a witness"):
    """A witness's vote on a guard's claim: whether it promises to grant home no more leases."""

    given: bool
    wait: float | None = None
    """Seconds after which the guard may ask again."""


@record(frozen=True, kw_only=True)
class Claim(Message, op="claim", by="a guard", answered=(Word,)):
    """Ask a witness to promise that it grants the unreachable home no more leases, so that the guard can reach a quorum."""

    job: str
    number: int
    over: bool = False
    """Whether the guard instead withdraws this claim."""


@record(frozen=True, kw_only=True)
class Heard(Message, op="heard", by="the receiving node"):
    """The acknowledgment of ``end copy``, ``leaves`` or ``over``."""


@record(frozen=True, kw_only=True)
class EndCopy(Message, op="end copy", by="a guard", answered=(Heard,)):
    """After a failover, tell a node to kill its stalled instance of the job, if it has one."""

    home: int
    pid: int
    """The job's PID at home."""


@record(frozen=True, kw_only=True)
class Leaves(Message, op="leaves", by="a home agent", answered=(Heard,)):
    """Tell the guard that home is shutting down, and will not run the job again without a new lease."""

    job: str
    number: int


@record(frozen=True, kw_only=True)
class Over(Message, op="over", by="a job's home", answered=(Heard,)):
    """The job has exited and no longer needs a guard."""

    job: str


@record(frozen=True, kw_only=True)
class Yielded(Message, op="yielded", by="the guard"):
    """Whether the guard's instance of the job has been killed, on whichever node it ran."""

    done: bool


@record(frozen=True, kw_only=True)
class Yield(Message, op="yield", by="a job's home", answered=(Yielded,)):
    """Ask the guard to kill its instance of the job for a failback, but to keep the job's data until ``over``. Repeated until done."""

    job: str
    back: bool = False
    """Whether the restart at home failed, so that the guard owns the job again."""


@record(frozen=True, kw_only=True)
class Wanted(Message, op="wanted", by="a job's home"):
    """Whether the guard should continue to run the job."""

    yes: bool


@record(frozen=True, kw_only=True)
class AskWanted(Message, op="wanted", by="a guard", answered=(Wanted,)):
    """Ask home whether a guard that returns from an absence still owns a job that it had taken over."""

    job: str


@record(frozen=True, kw_only=True)
class Unknown(Message, op="unknown", by="the node that is asked"):
    """An older version's reply to a request that it does not know."""

    asked: str
