"""Tools to omdiscd.

Any user may speak on omdiscd's control socket, by ZeroMQ; omdiscd knows from the kernel who it is.  A request has the version of the
protocol under ``v`` and a number under ``id``, which its answers repeat.  ``ok`` tells whether it went well; if not, ``error`` is what
commands print with ``--json``.  Where an answer has ``more``, it is an item, and others follow.
"""

from __future__ import annotations

from dataclasses import field
from typing import Any, NotRequired, TypedDict

from mig.messages.message import Message
from mig.messages.rows import Asked, Check, Frozen, InvitationRow, Login, Price
from mig.model import EventMap, MoveResult, SaveResult
from mig.records import record

# Answers are typed maps: tools, which must start quickly, name them without an import of this module, which takes longer than they do.

# -- looking --------------------------------------------------------------------------------------------------------------------------


class Nodes(TypedDict):
    """Answers ``status``."""

    nodes: list[dict[str, Any]]
    """``NodeInfo`` of each."""
    self: str
    """The name of this one."""
    auto: str
    """As configured."""
    policy: str
    """By which the load is spread."""
    efficiency: float
    """Of the pool: 0 to 1."""
    switches: list[str]
    """Those of this node that are on."""


@record(frozen=True, kw_only=True)
class Status(Message, op="status", by="a tool", answered=(Nodes,)):
    """How is the pool?"""

    node: str = ""
    """By name, id or address: only this one."""


class Node(TypedDict):
    """Answers ``whois``."""

    node: dict[str, Any]
    """``NodeInfo``."""


@record(frozen=True, kw_only=True)
class Whois(Message, op="whois", by="a tool", answered=(Node,)):
    """Which node is that?"""

    node: str = ""
    """Its name, id or address."""


class Guests(TypedDict):
    """Answers ``guests``."""

    guests: list[dict[str, Any]]
    """``GuestState`` of each."""


@record(frozen=True, kw_only=True)
class AskGuests(Message, op="guests", by="a tool", answered=(Guests,)):
    """Which guests and jobs belong here, or run here?"""

    all: bool = False
    """Those of all users, not only of who asks; root gets all of them."""


class NodeReport(TypedDict):
    """An item before the answer to ``processes``: the processes of one node."""

    node: str
    """The node's name."""
    guests: list[dict[str, Any]]
    """The node's answer to ``guests``."""
    checkpoints: list[dict[str, Any]]
    """The caller's checkpoints on that node (for root all), without their command lines."""
    missing: str
    """Why the node's lists are missing; empty if it has answered."""


class Polled(TypedDict):
    """Answers ``processes``."""

    asked: int
    """The number of nodes that were asked."""


@record(frozen=True, kw_only=True)
class AskProcesses(Message, op="processes", by="a tool", answered=(NodeReport, Polled)):
    """List the jobs and guests of every live node."""

    all: bool = False
    """Include the processes of other users; root always gets them."""
    checkpoints: bool = False
    """List checkpoints too."""


class Explained(TypedDict):
    """Answers ``why``."""

    pid: int
    comm: str
    where: str
    """The node on which it runs."""
    text: str
    """All of it in a sentence."""
    expects: str
    """What it will want of a node."""
    verdict: NotRequired[str]
    """Whether it goes or stays; only where it runs here."""
    prices: list[Price]
    """Of each open node and this one."""
    nodes: list[Asked]
    reasons: list[str]
    """Rules that keep it from moving by itself."""


@record(frozen=True, kw_only=True)
class Why(Message, op="why", by="a tool", answered=(Explained,)):
    """Why does this process stay, or go?"""

    pid: int = 0


class Events(TypedDict):
    """Answers ``events``.  Who follows gets items instead, with an ``event`` each, and at first ``silent``."""

    events: list[EventMap]
    silent: NotRequired[list[str]]
    """With ``pool``: nodes that did not answer."""


@record(frozen=True, kw_only=True)
class AskEvents(Message, op="events", by="a tool", answered=(Events,)):
    """What happened?"""

    since: float = 0.0
    """By this node's clock, in seconds since 1970."""
    follow: bool = False
    """Tell what will happen, too."""
    pool: bool = False
    """On all nodes, not only on this one."""


class Checks(TypedDict):
    """Answers ``doctor``."""

    checks: list[Check]


@record(frozen=True, kw_only=True)
class Doctor(Message, op="doctor", by="a tool", answered=(Checks,)):
    """Is anything wrong with you?"""


class PoolReport(TypedDict):
    """This node's part in the pool, as ``mosctl pool --json`` prints it."""

    node: str
    """Its name."""
    state: str
    """``in-pool``, ``lingering``, ``leaving``, ``out`` or ``blocked``."""
    why: str
    accepting: bool
    """Whether guests may come."""
    why_not: str
    since_s: float
    """Seconds for which it has been so."""
    rejoins_in_s: float | None
    """Seconds until it is back, if nobody shows up."""
    leave_on: str
    """As configured."""
    rejoin_after: str
    """As configured."""
    idle_s: float | None
    """Seconds since somebody has touched it."""
    guest_share: str
    """How guests share its CPU, in words."""
    guests: int
    """That run here."""
    frozen: list[Frozen]
    sessions: list[Login]


class InPool(TypedDict):
    """Answers ``pool``."""

    pool: PoolReport


@record(frozen=True, kw_only=True)
class Pool(Message, op="pool", by="a tool", answered=(InPool,)):
    """Is this node in the pool?  Only root hears who is logged in."""


# -- processes ------------------------------------------------------------------------------------------------------------------------


class Plan(TypedDict):
    """What a move would be."""

    plan: list[str]
    """Its steps, in words."""
    reasons: list[str]
    """What speaks against it."""
    price: list[Price]
    """On each open node and on this one."""


class Step(TypedDict):
    """An item before the answer to ``migrate``: the move has come to another step."""

    step: str
    text: str
    """The same for people."""


class Moved(TypedDict):
    """Answers ``migrate``."""

    result: MoveResult | Plan


@record(frozen=True, kw_only=True)
class Migrate(Message, op="migrate", by="a tool", answered=(Step, Moved)):
    """Move a process."""

    pid: int = 0
    to: str = ""
    """A node's name, id or address, ``home`` or ``balance``."""
    dry_run: bool = False
    """Only say what would be done, and what speaks against it."""
    timeout: float | None = None
    """Seconds after which it is given up."""
    mode: str = "auto"
    """How memory travels."""
    limit_bps: int = 0
    """Bits a second for what is sent before the pause; 0: no limit."""
    free: bool = False
    """The balancer may move it on at once."""
    own_sockets: bool = False
    """Its named unix sockets are for its own processes alone."""


class Saved(TypedDict):
    """Answers ``save``."""

    result: SaveResult


@record(frozen=True, kw_only=True)
class Save(Message, op="save", by="a tool", answered=(Saved,)):
    """Take a checkpoint of this process now."""

    pid: int = 0


class Checkpoints(TypedDict):
    """Answers ``checkpoints``."""

    checkpoints: list[dict[str, Any]]
    """As ``mosctl checkpoints --json`` prints them."""


@record(frozen=True, kw_only=True)
class AskCheckpoints(Message, op="checkpoints", by="a tool", answered=(Checkpoints,)):
    """Which checkpoints lie on this node's disk?  Those of who asks; root hears of all."""


class Recovered(TypedDict):
    """Answers ``recover``: the process stands for the job, or is still needed."""

    pid: int
    """The number that it must have; the next process that is started here gets it, as a rule.  0: any."""
    comm: str
    directory: str
    """In which the job was started."""
    needs: list[dict[str, Any]]
    """Pipes and terminals that the job has open: ``id``, ``kind``, ``dir``, and the descriptors (``fds``) of its first process."""
    runs: NotRequired[bool]
    """It goes on as that process, which had only stood still."""


@record(frozen=True, kw_only=True)
class Recover(Message, op="recover", by="a tool", answered=(Recovered,)):
    """Start the job of a checkpoint again whose process is gone."""

    checkpoint: str = ""
    pid: int = 0
    """The process that is to stand for it; 0: what must it be like?"""
    ends: dict[int, int] = field(default_factory=dict)
    """Its descriptor for each of ``needs``."""
    force: bool = False
    """Even if this machine has lost power since."""


class Dropped(TypedDict):
    """Answers ``drop checkpoint``."""

    dropped: str


@record(frozen=True, kw_only=True)
class Drop(Message, op="drop checkpoint", by="a tool", answered=(Dropped,)):
    """Remove all checkpoints of a job that does not run any more."""

    checkpoint: str = ""


@record(frozen=True, kw_only=True)
class Flags(Message, by="mosrun"):
    """Its options, as part of ``job``."""

    best: bool = False
    home: bool = False
    locked: bool = False
    quiet: bool = False
    own_sockets: bool = False
    anywhere: bool = False
    node: str = ""
    nodes: list[str] = field(default_factory=list)
    save_s: float = 0.0
    """Seconds from one checkpoint to the next; 0: none."""
    strict: bool = False
    """With it: whether the job ends if it does something else when it is started again."""
    guard: str = ""
    """With it: the node that takes over if this one stays away."""
    keep: int = 0
    """With it: so many checkpoints are kept, and outlast a job that fails; 0: two, which do not."""


class Placed(TypedDict):
    """Answers ``job``."""

    hold: bool
    """Whether it is stopped at its next program, to begin elsewhere."""
    to: str
    """The node on which it begins."""
    environment: NotRequired[dict[str, str]]
    """With ``anywhere``: variables with which it uses only what all CPUs have."""
    unknown: NotRequired[list[str]]
    """With it: nodes that do not tell what their CPU can do."""
    uncovered: NotRequired[list[str]]
    """With ``save_s``: what stands in the way of checkpoints on this node."""


@record(frozen=True, kw_only=True)
class Job(Message, op="job", by="mosrun", answered=(Placed,)):
    """This process is about to become a job."""

    pid: int = 0
    flags: Flags = field(default_factory=Flags)
    program: str = ""
    """What it will be, as its user tells one from others: the name and the first argument."""


class Locked(TypedDict):
    """Answers ``lock`` and ``unlock``."""

    pid: int
    locked: bool


@record(frozen=True, kw_only=True)
class Lock(Message, op="lock", by="a tool", answered=(Locked,)):
    """The balancer leaves this process alone."""

    pid: int = 0


@record(frozen=True, kw_only=True)
class Unlock(Message, op="unlock", by="a tool", answered=(Locked,)):
    """It may move it again."""

    pid: int = 0


class Masked(TypedDict):
    """Answers ``mask``."""

    pid: int
    nodes: list[str]
    """Their names."""


@record(frozen=True, kw_only=True)
class Mask(Message, op="mask", by="a tool", answered=(Masked,)):
    """This process may run on these nodes only, and at home."""

    pid: int = 0
    nodes: list[str] = field(default_factory=list)
    """None: on any."""


# -- the node, for root ---------------------------------------------------------------------------------------------------------------


class Blocked(TypedDict):
    """It is done."""


@record(frozen=True, kw_only=True)
class Block(Message, op="block", by="a tool", answered=(Blocked,)):
    """No new guests from now on."""

    node: str = ""
    """By name, id or address; missing: this one."""


class Opened(TypedDict):
    """Answers ``noblock``."""

    accepting: bool
    """Whether guests may come."""
    why_not: str
    """What its owner has against it."""


@record(frozen=True, kw_only=True)
class Noblock(Message, op="noblock", by="a tool", answered=(Opened,)):
    """The administrator has nothing against guests any more."""

    node: str = ""
    """As for ``block``."""


class Gone(TypedDict):
    """An item before the answer to ``expel``: what has become of a guest.  ``left``: how many are still to go."""

    pid: int
    comm: str
    home: str
    here: int
    """Its pid on this node."""
    outcome: str
    """``arrived``, ``stored``, or ``frozen`` where nobody could take it."""
    to: NotRequired[str]
    """Where it went."""
    reasons: NotRequired[list[str]]
    """Why it could not."""


_From = TypedDict("_From", {"from": str})


class CameHome(_From):
    """An item before the answer to ``bring``: what has become of a guest.  ``left``: how many are still to come."""

    pid: int
    comm: str
    outcome: str
    """``arrived``, ``stays``, or ``ended`` where it has ended or come by itself."""
    reasons: NotRequired[list[str]]
    """Why it stays."""


class Left(TypedDict):
    """Answers ``expel`` and ``bring``."""

    moved: int
    """How many guests have gone, or come."""


@record(frozen=True, kw_only=True)
class Expel(Message, op="expel", by="a tool", answered=(Gone, Left)):
    """Block the node, and send all guests away."""

    node: str = ""
    """As for ``block``."""
    fast: bool = False
    """All home at once."""


@record(frozen=True, kw_only=True)
class Bring(Message, op="bring", by="a tool", answered=(CameHome, Left)):
    """Bring all guests home that belong here."""


class Speed(TypedDict):
    """Answers ``setspeed``."""

    speed: float


@record(frozen=True, kw_only=True)
class SetSpeed(Message, op="setspeed", by="a tool", answered=(Speed,)):
    """This is the speed of the node until the next boot."""

    speed: float
    """Relative to a standard CPU; 0: as configured or measured."""


class Switched(TypedDict):
    """Answers ``switch``."""

    switches: list[str]
    """Those that are on."""


@record(frozen=True, kw_only=True)
class Switch(Message, op="switch", by="a tool", answered=(Switched,)):
    """Turn one of openMosix's switches of this node."""

    name: str = ""
    """``stay``, ``lstay`` or ``quiet``."""
    on: bool = False


class Reloaded(TypedDict):
    """Answers ``reload``."""

    said: list[str]
    """What has changed, and what waits for a restart."""


@record(frozen=True, kw_only=True)
class Reload(Message, op="reload", by="a tool", answered=(Reloaded,)):
    """Read the configuration and the keys again."""


# -- invitations, for root ------------------------------------------------------------------------------------------------------------


class Invited(TypedDict):
    """Answers ``invite``."""

    token: str
    """What the other machine has to know."""
    name: str
    """Of the invitation."""
    addr: str
    others: list[str]
    """Other addresses of this node."""
    port: int


@record(frozen=True, kw_only=True)
class Invite(Message, op="invite", by="a tool", answered=(Invited,)):
    """Invite machines into the pool."""

    seconds: int
    """For which the invitation is good."""
    uses: int
    """For so many machines; 0: any number."""


class Invitations(TypedDict):
    """Answers ``invitations``."""

    invitations: list[InvitationRow]


@record(frozen=True, kw_only=True)
class AskInvitations(Message, op="invitations", by="a tool", answered=(Invitations,)):
    """Which are there?"""


class Withdrawn(TypedDict):
    """Answers ``withdraw``."""

    withdrawn: list[str]
    """The names of those that were good until now."""


@record(frozen=True, kw_only=True)
class Withdraw(Message, op="withdraw", by="a tool", answered=(Withdrawn,)):
    """End invitations."""

    name: str = ""
    """Only this one."""
