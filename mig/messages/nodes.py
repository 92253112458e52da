"""omdiscd to omdiscd.

Port 7230 of a node takes any number of these questions on one connection.  ``prepare`` makes it the connection of a move, ``order`` and
``steer`` that of one order.  What gossip says goes by UDP (docs/internals/gossip.md).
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
    """Its state as of now."""

    node: NodeInfo
    reserved_k: float = 0.0
    """Running threads that are on their way there, or promised to others."""
    reserved_mem: int = 0
    """The same in bytes of memory."""
    now: float | None = None
    """Its clock, in seconds since 1970."""
    silent_for: float | None = None
    """Seconds since it has heard the asking node by UDP."""


@record(frozen=True, kw_only=True)
class AskInfo(Message, op="info", by="any node", answered=(Info,)):
    """How are you?"""

    who: str = ""
    """The process (``HOME-PID``) for which a place may be reserved already, which does not count then."""


@record(frozen=True, kw_only=True)
class Considered(Message, op="considered", by="the node that is asked"):
    """Everything that speaks against it."""

    reasons: list[str] = field(default_factory=list)


@record(frozen=True, kw_only=True)
class Consider(Message, op="consider", by="a process's node", answered=(Considered,)):
    """Would you take this process?  Nothing is reserved or prepared."""

    facts: ProcessFacts
    home: NodeInfo


@record(frozen=True, kw_only=True)
class Reserved(Message, op="reserved", by="the node that is asked"):
    """Whether the place is kept, for ten seconds."""

    ok: bool
    reasons: list[str] = field(default_factory=list)
    """Why not."""
    wait: bool = False
    """Whether there is a place in a moment."""


@record(frozen=True, kw_only=True)
class Reserve(Message, op="reserve", by="a balancer", answered=(Reserved,)):
    """Keep a place for a process that is about to come."""

    who: str
    """The process, as ``HOME-PID``."""
    k: float
    """Its running threads."""
    mem: int
    """Its memory in bytes."""
    start: bool = False
    """Whether it is a job that has not begun, which is hardly anything to send."""


@record(frozen=True, kw_only=True)
class Verdict(Message, op="answer", by="the destination's omdiscd"):
    """What became of the copy."""

    mid: str
    state: str = ""
    """``running``, ``aborted``, or ``pending`` while its keeper has not decided."""


@record(frozen=True, kw_only=True)
class AskVerdict(Message, op="ask", by="the source of a move", answered=(Verdict,)):
    """The answer to ``go`` was lost: does the copy run?"""

    mid: str


@record(frozen=True, kw_only=True)
class Forgotten(Message, op="forgotten", by="the destination's omdiscd"):
    """It is done."""

    mid: str


@record(frozen=True, kw_only=True)
class Known(Message, op="known", by="the source of a move", answered=(Forgotten,)):
    """The verdict has arrived: nobody will ask about this move any more."""

    mid: str


@record(frozen=True, kw_only=True)
class Settled(Message, op="settled", by="the source's omdiscd"):
    """Those of them about which nobody there will ask any more."""

    mids: list[str]


@record(frozen=True, kw_only=True)
class AskSettled(Message, op="settled", by="the destination's omdiscd", answered=(Settled,)):
    """``known`` has not come for these moves: may their verdicts be forgotten?"""

    mids: list[str]


@record(frozen=True, kw_only=True)
class Events(Message, op="events", by="the node that is asked"):
    """All that is asked for, at most 500."""

    events: list[EventMap]
    now: float
    """Its clock, in which their times are."""


@record(frozen=True, kw_only=True)
class AskEvents(Message, op="events", by="a node on which somebody looks", answered=(Events,)):
    """What happened there?"""

    after: float | None = None
    """The time of the last event that was told, by the clock of the node that is asked."""
    age: float | None = None
    """Where there was none: seconds back from now."""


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
    """An order for a guest of yours that runs here, for its home agent."""

    pid: int
    """At home."""
    where: str
    """The name of the host."""
    order: dict[str, Any]
    """``move`` or ``lock``, as omdiscd gives them to a home agent."""


@record(frozen=True, kw_only=True)
class Item(Message, op="item", by="the node that is steered"):
    """News of what is being done, as ``mosctl`` shows it."""

    item: dict[str, Any]


@record(frozen=True, kw_only=True)
class Done(Message, op="done", by="the node that is steered"):
    """The end of it."""

    ok: bool
    result: dict[str, Any] | None = None
    error: ErrorMap | None = None


@record(frozen=True, kw_only=True)
class Steer(Message, op="steer", by="a node whose root orders it", answered=(Item, Done)):
    """Leave the pool to your own processes, or open yourself to it."""

    do: str
    """``block``, ``noblock`` or ``expel``."""
    fast: bool | None = None
    """With ``expel``: as its option."""


@record(frozen=True, kw_only=True)
class WouldGuard(Message, op="would guard", by="a job's home", answered=(Considered,)):
    """Would you be the guard of this job?"""

    pid: int
    uid: int
    gid: int


@record(frozen=True, kw_only=True)
class Guard(Message, op="guard", by="a home agent"):
    """A checkpoint for the guard comes, see :mod:`mig.messages.guard`."""

    about: dict[str, Any]
    """As :class:`mig.checkpoints.disk.About`."""


@record(frozen=True, kw_only=True)
class Fetch(Message, op="fetch", by="a job's home"):
    """The job that you have taken over has ended: give me its results, see :mod:`mig.messages.guard`."""

    job: str
    lacks: bool = False
    """It has not, but waits for files: get them."""
    checkpoint: bool = False
    """You have not taken it over, and my own checkpoints are lost: give me yours."""


@record(frozen=True, kw_only=True)
class Permit(Message, op="permit", by="the guard or a witness"):
    """Whether home may have the job run, for as long as :data:`mig.guard.quorum.PERMIT_S`."""

    ok: bool
    taken: bool = False
    """Whether the guard has taken over."""
    ended: int | None = None
    """Where it has, and the job has ended there: its status, as ``waitpid`` gives it."""
    free: bool = False
    """I leave the pool: until you have asked me again you need no permission.  That is said without a question."""
    lacks: bool = False
    """Where it has: whether the job waits for a file that only home has."""
    mark: int | None = None
    """Where it has: the checkpoint from which the job went on."""


@record(frozen=True, kw_only=True)
class AskPermit(Message, op="permit", by="a job's home", answered=(Permit,)):
    """May I have the job run?"""

    job: str
    back: int = 0
    """With a number: I was away, and am back."""


@record(frozen=True, kw_only=True)
class Word(Message, op="word", by="a witness"):
    """Whether it does not permit home any more."""

    given: bool
    wait: float | None = None
    """Seconds after which it can be asked again."""


@record(frozen=True, kw_only=True)
class Claim(Message, op="claim", by="a guard", answered=(Word,)):
    """Home is silent: give me your word that you do not permit it any more."""

    job: str
    number: int
    over: bool = False
    """I have given up this claim instead."""


@record(frozen=True, kw_only=True)
class Heard(Message, op="heard", by="the node that is told"):
    """It is noted."""


@record(frozen=True, kw_only=True)
class EndCopy(Message, op="end copy", by="a guard", answered=(Heard,)):
    """I go on with a job of a home that is gone: end the copy that stands still where you are, if there is one."""

    home: int
    pid: int
    """At home."""


@record(frozen=True, kw_only=True)
class Leaves(Message, op="leaves", by="a home agent", answered=(Heard,)):
    """This machine is shut down, and the job does not run any more until you say so."""

    job: str
    number: int


@record(frozen=True, kw_only=True)
class Over(Message, op="over", by="a job's home", answered=(Heard,)):
    """The job has ended: nobody has to guard it any more."""

    job: str


@record(frozen=True, kw_only=True)
class Yielded(Message, op="yielded", by="the guard"):
    """Whether its copy has ended, wherever that was."""

    done: bool


@record(frozen=True, kw_only=True)
class Yield(Message, op="yield", by="a job's home", answered=(Yielded,)):
    """Somebody wants the job to go on here: end your copy, but keep what you have of it until you hear ``over``.  To be asked until it is
    done."""

    job: str
    back: bool = False
    """It could not be started here: it is yours again."""


@record(frozen=True, kw_only=True)
class Wanted(Message, op="wanted", by="a job's home"):
    """Whether the guard is to go on with it."""

    yes: bool


@record(frozen=True, kw_only=True)
class AskWanted(Message, op="wanted", by="a guard", answered=(Wanted,)):
    """I was away, and had taken over this job of yours: is it still mine?"""

    job: str


@record(frozen=True, kw_only=True)
class Unknown(Message, op="unknown", by="the node that is asked"):
    """The answer of an older version to what it does not know."""

    asked: str
