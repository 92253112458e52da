"""Tools to omdiscd.

Any user may connect to omdiscd's ZeroMQ control socket; omdiscd gets the caller's credentials from the kernel. A request has the
protocol version under ``v`` and a number under ``id``, which its replies repeat. ``ok`` reports success; on failure, ``error`` is what
commands print with ``--json``. A reply with ``more`` is an intermediate item, and further replies follow.
"""

from __future__ import annotations

from dataclasses import field
from typing import Any, NotRequired, TypedDict

from mig.messages.message import Message
from mig.messages.rows import Asked, Check, Frozen, Login, Price
from mig.model import EventMap, MoveResult, SaveResult
from mig.records import record

# Replies are TypedDicts, so that tools can use them without importing this module, which would dominate their start-up time.

# -- looking --------------------------------------------------------------------------------------------------------------------------


class Nodes(TypedDict):
    """The reply to ``status``."""

    nodes: list[dict[str, Any]]
    """The ``NodeInfo`` of each node."""
    self: str
    """The name of the replying node."""
    auto: str
    """The ``auto`` setting of the configuration."""
    policy: str
    """The name of the load balancing policy."""
    efficiency: float
    """The pool's efficiency, from 0 to 1."""
    switches: list[str]
    """The switches that are turned on at this node."""


@record(frozen=True, kw_only=True)
class Status(Message, op="status", by="a tool", answered=(Nodes,)):
    """Request the state of the pool's nodes."""

    node: str = ""
    """The name, ID or address of the only node to report; empty for all."""


class Node(TypedDict):
    """The reply to ``whois``."""

    node: dict[str, Any]
    """The node's ``NodeInfo``."""


@record(frozen=True, kw_only=True)
class Whois(Message, op="whois", by="a tool", answered=(Node,)):
    """Look up a node by name, ID or address."""

    node: str = ""


class Guests(TypedDict):
    """The reply to ``guests``."""

    guests: list[dict[str, Any]]
    """The ``GuestState`` of each guest."""


@record(frozen=True, kw_only=True)
class AskGuests(Message, op="guests", by="a tool", answered=(Guests,)):
    """List the guests and jobs that have their home on this node or run on it."""

    all: bool = False
    """Whether to list those of all users, not only the caller's. Root always gets all."""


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
    """The reply to ``why``."""

    pid: int
    comm: str
    where: str
    """The node on which the process runs."""
    text: str
    """The whole explanation as one sentence."""
    expects: str
    """The resources that the process is expected to need on a node."""
    verdict: NotRequired[str]
    """Whether the process moves or stays; present only if it runs on this node."""
    prices: list[Price]
    """The price of this node and of each node that accepts guests."""
    nodes: list[Asked]
    reasons: list[str]
    """The rules that keep the balancer from moving the process."""


@record(frozen=True, kw_only=True)
class Why(Message, op="why", by="a tool", answered=(Explained,)):
    """Explain why the balancer moves a process or leaves it."""

    pid: int = 0


class Events(TypedDict):
    """The reply to ``events``. With ``follow``, items are sent instead: first one with ``silent``, then one for each ``event``."""

    events: list[EventMap]
    silent: NotRequired[list[str]]
    """With ``pool``: nodes that did not answer."""


@record(frozen=True, kw_only=True)
class AskEvents(Message, op="events", by="a tool", answered=(Events,)):
    """Request the event log."""

    since: float = 0.0
    """The earliest time to report, in Unix time by this node's clock."""
    follow: bool = False
    """Whether to stream future events too."""
    pool: bool = False
    """Whether to report the events of all nodes, not only this one's."""


class Checks(TypedDict):
    """The reply to ``doctor``."""

    checks: list[Check]


@record(frozen=True, kw_only=True)
class Doctor(Message, op="doctor", by="a tool", answered=(Checks,)):
    """Run the daemon's health checks."""


class PoolReport(TypedDict):
    """This node's state in the pool, as ``mosctl pool --json`` prints it."""

    node: str
    """The node's name."""
    state: str
    """``in-pool``, ``lingering``, ``leaving``, ``out`` or ``blocked``."""
    why: str
    accepting: bool
    """Whether the node accepts guests."""
    why_not: str
    since_s: float
    """Seconds since the node entered this state."""
    rejoins_in_s: float | None
    """Seconds until the node rejoins the pool, unless somebody uses it first."""
    leave_on: str
    """The ``leave_on`` setting of the configuration."""
    rejoin_after: str
    """The ``rejoin_after`` setting of the configuration."""
    idle_s: float | None
    """Seconds since the last user input on the node."""
    guest_share: str
    """A description of the CPU share that guests get on the node."""
    guests: int
    """The number of guests that run on the node."""
    frozen: list[Frozen]
    sessions: list[Login]


class InPool(TypedDict):
    """The reply to ``pool``."""

    pool: PoolReport


@record(frozen=True, kw_only=True)
class Pool(Message, op="pool", by="a tool", answered=(InPool,)):
    """Ask whether this node is in the pool. Only root gets the list of logins."""


# -- processes ------------------------------------------------------------------------------------------------------------------------


class Plan(TypedDict):
    """The result of a dry run of a move."""

    plan: list[str]
    """A description of each step of the move."""
    reasons: list[str]
    """The obstacles to the move."""
    price: list[Price]
    """The process's price on this node and on each node that accepts guests."""


class Step(TypedDict):
    """A progress item before the reply to ``migrate``: the move has reached another step."""

    step: str
    text: str
    """The step in human-readable form."""


class Moved(TypedDict):
    """The reply to ``migrate``."""

    result: MoveResult | Plan


@record(frozen=True, kw_only=True)
class Migrate(Message, op="migrate", by="a tool", answered=(Step, Moved)):
    """Move a process."""

    pid: int = 0
    to: str = ""
    """A node's name, id or address, ``home`` or ``balance``."""
    dry_run: bool = False
    """Whether to report only the plan and the obstacles, without moving."""
    timeout: float | None = None
    """Seconds after which the move is aborted."""
    mode: str = "auto"
    """The memory transfer mode."""
    limit_bps: int = 0
    """The rate limit for pre-copy, in bits per second; 0 for none."""
    free: bool = False
    """Whether the balancer may move the process again at once."""
    own_sockets: bool = False
    """Whether only the process's own tree uses its named unix sockets."""


class Saved(TypedDict):
    """The reply to ``save``."""

    result: SaveResult


@record(frozen=True, kw_only=True)
class Save(Message, op="save", by="a tool", answered=(Saved,)):
    """Take a checkpoint of this process now."""

    pid: int = 0


class Checkpoints(TypedDict):
    """The reply to ``checkpoints``."""

    checkpoints: list[dict[str, Any]]
    """The checkpoints, as ``mosctl checkpoints --json`` prints them."""


@record(frozen=True, kw_only=True)
class AskCheckpoints(Message, op="checkpoints", by="a tool", answered=(Checkpoints,)):
    """List the caller's checkpoints on this node's disk. Root gets those of all users."""


class Recovered(TypedDict):
    """The reply to ``recover``: the process has become the job's deputy, or these are the requirements for such a process."""

    pid: int
    """The PID that the deputy must have, or 0 for any."""
    comm: str
    directory: str
    """The directory in which the job was started."""
    needs: list[dict[str, Any]]
    """Pipes and terminals that the job has open: ``id``, ``kind``, ``dir``, and the descriptors (``fds``) of its first process."""
    runs: NotRequired[bool]
    """Whether the job resumes in that process, which had only been frozen."""


@record(frozen=True, kw_only=True)
class Recover(Message, op="recover", by="a tool", answered=(Recovered,)):
    """Restart from a checkpoint a job whose process no longer exists."""

    checkpoint: str = ""
    pid: int = 0
    """The process that is to become the job's deputy; 0 asks for the requirements for such a process."""
    ends: dict[int, int] = field(default_factory=dict)
    """That process's descriptor for each entry of ``needs``."""
    force: bool = False
    """Whether to restart even if this machine has lost power since the checkpoint."""
    sets_pid: bool = False
    """Whether the caller can choose the PID of its child. Otherwise omdiscd makes the job's PID the next to be allocated."""


class Dropped(TypedDict):
    """The reply to ``drop checkpoint``."""

    dropped: str


@record(frozen=True, kw_only=True)
class Drop(Message, op="drop checkpoint", by="a tool", answered=(Dropped,)):
    """Remove all checkpoints of a job that does not run any more."""

    checkpoint: str = ""


class Exported(TypedDict):
    """The reply to ``export checkpoint`` and ``import checkpoint``."""

    checkpoint: str
    """The name of the checkpoint on this node's disk."""
    pid: int
    comm: str


@record(frozen=True, kw_only=True)
class Export(Message, op="export checkpoint", by="a tool", answered=(Exported,)):
    """Stop a job, and send one of its checkpoints to the caller."""

    fd: int
    """The caller's descriptor of one end of a socket pair, to which the checkpoint is written."""
    checkpoint: str = ""
    pid: int = 0
    """Without ``checkpoint``: the process of which a new one is taken."""
    running: bool = False
    """Whether the job runs on, and its files stay as they are. The caller rolls them back from the replica of the undo log."""


@record(frozen=True, kw_only=True)
class Import(Message, op="import checkpoint", by="a tool", answered=(Exported,)):
    """Store an exported checkpoint of the caller on this node, for ``recover``."""

    fd: int
    """The caller's descriptor of one end of a socket pair, from which the checkpoint is read."""
    force: bool = False
    """Whether to accept it even if files that the job writes have changed."""
    replica: str = ""
    """The directory to which the resumed job's undo log is replicated."""


@record(frozen=True, kw_only=True)
class Flags(Message, by="mosrun"):
    """The options of mosrun, as part of ``job``."""

    best: bool = False
    home: bool = False
    locked: bool = False
    quiet: bool = False
    own_sockets: bool = False
    anywhere: bool = False
    children: bool = False
    node: str = ""
    nodes: list[str] = field(default_factory=list)
    save_s: float = 0.0
    """Seconds from one checkpoint to the next; 0: none."""
    strict: bool = False
    """With checkpoints: whether the job is killed if it behaves differently after a restart."""
    guard: str = ""
    """With checkpoints: the node that takes over if this one stays unreachable."""
    keep: int = 0
    """With checkpoints: how many are kept, even after the job fails. 0 keeps two and removes them with the job."""
    queued: bool = False
    """With checkpoints: whether a batch queue restarts the job after a failure of its home, so that omdiscd must not."""
    replica: str = ""
    """With ``queued``: the user's directory to which the job's undo log is replicated."""


class Placed(TypedDict):
    """The reply to ``job``."""

    hold: bool
    """Whether the process is stopped at its next exec, to start on another node."""
    to: str
    """The node on which the job starts."""
    environment: NotRequired[dict[str, str]]
    """With ``anywhere``: variables that restrict the job to the features that all CPUs have."""
    unknown: NotRequired[list[str]]
    """With ``anywhere``: the nodes that do not report their CPU features."""
    uncovered: NotRequired[list[str]]
    """With ``save_s``: the obstacles to checkpoints on this node."""
    children: NotRequired[bool]
    """With ``children``: confirms that omdiscd knows the option."""


@record(frozen=True, kw_only=True)
class Job(Message, op="job", by="mosrun", answered=(Placed,)):
    """This process is about to become a job."""

    pid: int = 0
    flags: Flags = field(default_factory=Flags)
    program: str = ""
    """The program's name and first argument, by which its user recognizes the job."""
    nested: bool = False
    """Whether the process belongs to a guest. It is then moved before the reply."""
    link: int = -1
    """The descriptor with which the process offers a start by exec (``mig.migration.starter``)."""


class Locked(TypedDict):
    """The reply to ``lock`` and ``unlock``."""

    pid: int
    locked: bool


@record(frozen=True, kw_only=True)
class Lock(Message, op="lock", by="a tool", answered=(Locked,)):
    """Keep the balancer from moving this process."""

    pid: int = 0


@record(frozen=True, kw_only=True)
class Unlock(Message, op="unlock", by="a tool", answered=(Locked,)):
    """Allow the balancer to move this process again."""

    pid: int = 0


class Masked(TypedDict):
    """The reply to ``mask``."""

    pid: int
    nodes: list[str]
    """The names of the allowed nodes."""


@record(frozen=True, kw_only=True)
class Mask(Message, op="mask", by="a tool", answered=(Masked,)):
    """This process may run on these nodes only, and at home."""

    pid: int = 0
    nodes: list[str] = field(default_factory=list)
    """The allowed nodes; empty for any."""
