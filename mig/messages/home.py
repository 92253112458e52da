"""Keeper to home agent.

A connection for each stay of the guest in a cell, which lasts while networks come and go.  The keeper tells what becomes of the guest and
asks for what is at home; the agent passes signals and orders on.
"""

from __future__ import annotations

from dataclasses import field
from typing import Any

from mig.errors import ErrorMap
from mig.messages.file_server import Original
from mig.messages.message import Message
from mig.messages.migration import HomesNetwork, Taken
from mig.messages.units import Cgroups, Unit
from mig.model import HeldLock, MoveResult, NodeInfo, Rights
from mig.records import record

TUNNEL = -2
"""The number of the channel by which packets go."""
IMAGES = -3
"""The number of the channel by which a checkpoint comes (:class:`mig.messages.migration.Images`)."""

# -- what becomes of the guest --------------------------------------------------------------------------------------------------------


@record(frozen=True, kw_only=True)
class Reached(Message, op="reached", by="the agent"):
    """The service has the connection."""

    id: int
    """By which it is named from now on."""


@record(frozen=True, kw_only=True)
class Hello(Message, by="the keeper", answered=(Reached,)):
    """The first message of each connection.  It has no ``op``."""

    token: bytes
    """As the home agent has told it in ``prepare``."""
    epoch: int
    """The stay that the connection is for."""
    kind: str
    """``keeper``: for the messages below; ``channel``: for a pipe, a terminal or a socket; ``service``: to a service at home."""
    id: int | None = None
    """Which pipe, terminal or socket; ``TUNNEL``: packets of home's network."""
    number: int | None = None
    """Which service, as ``offer`` has named it."""
    name: bytes | None = None
    """Or its abstract name."""
    type: int | None = None
    """The type of its socket."""
    uid: int | None = None
    """Whose process connects."""
    named: bool | None = None
    """Whether its datagram socket has a name, as one has that waits for an answer."""
    mid: str | None = None
    """The move that has made the keeper: one that was given up may be late, and its cell has the number of the next one's."""
    boot: str | None = None
    """Of the keeper's node, which may have been restarted since the move was ordered."""


@record(frozen=True, kw_only=True)
class Accepted(Message, op="accepted", by="the keeper"):
    """GO was heard, and the guest is about to run here."""


@record(frozen=True, kw_only=True)
class Running(Message, op="running", by="the keeper"):
    """The guest runs here now."""

    host_pid: int = 0
    """Its pid on this node."""
    proxied: list[int]
    """Pipes, terminals and sockets that go through the agent."""
    answers: bool = False
    """Whether the keeper answers ``mapped?`` and ``stand still``."""
    offers: bool = False
    """Whether it takes ``offer``."""
    saves: bool | None = None
    """Whether it takes checkpoints (``save``)."""
    no_network: str | None = None
    """Why the guest has its host's network instead of home's; missing: it has home's, or an older version runs there."""


@record(frozen=True, kw_only=True)
class Stored(Message, op="stored", by="the keeper"):
    """The guest's images lie on home's disk: it runs nowhere."""

    uses: str = ""
    """What it may use of a CPU."""
    connected: bool = False
    """Whether it needs home's network from its first moment."""
    bound: list[tuple[str, str, int]] = field(default_factory=list)
    """Protocol, address and port of its TCP listeners and UDP sockets."""
    addresses: list[str] = field(default_factory=list)
    """The local addresses of all its sockets."""


@record(frozen=True, kw_only=True)
class Stats(Message, op="stats", by="the keeper"):
    """Each second: what the guest uses."""

    cpu_s: float = 0.0
    """CPU seconds since it was started."""
    rss: int = 0
    """Bytes of memory."""
    uses: str = ""
    """What it may use of a CPU."""
    arriving: int = 0
    """Bytes of its memory that have not reached it yet."""
    waiting_for: str = ""
    """The node that should send them and is silent."""
    waiting_s: float = 0.0
    stands: str = ""
    """Why it stands still."""


@record(frozen=True, kw_only=True)
class Pong(Message, op="pong", by="the agent"):
    """Home is there."""

    cut_off: list[int] | None = None
    """Input pipes whose writer was lost when home restarted, by their ids."""


@record(frozen=True, kw_only=True)
class Ping(Message, op="ping", by="the keeper", answered=(Pong,)):
    """Each second, and before the guest moves on: the clocks on the host, in nanoseconds."""

    sent: int
    """The keeper's own CLOCK_BOOTTIME, by which home states the end of the lease."""
    guest: tuple[int, int]
    """The guest's CLOCK_MONOTONIC and CLOCK_BOOTTIME."""


@record(frozen=True, kw_only=True)
class Stopped(Message, op="stopped", by="the keeper"):
    """A signal has stopped the guest."""

    sig: int


@record(frozen=True, kw_only=True)
class Continued(Message, op="continued", by="the keeper"):
    """It goes on."""


@record(frozen=True, kw_only=True)
class Shelved(Message, op="shelved", by="the keeper"):
    """The guest stands frozen because its host has left the pool and no node took it; or it goes on."""

    on: bool
    state: str
    """As ``mosps`` shows it."""


@record(frozen=True, kw_only=True)
class Exit(Message, op="exit", by="the keeper"):
    """The guest has ended."""

    status: int
    """As wait(2) gives it."""
    positions: dict[int, int] = field(default_factory=dict)
    """In files that it shared with processes at home, by the number of the file."""


@record(frozen=True, kw_only=True)
class Duplicated(Message, op="duplicated", by="the keeper"):
    """The guest has made an IPC object under a key or name that one at home has too."""

    what: str


@record(frozen=True, kw_only=True)
class Lost(Message, op="lost", by="the keeper"):
    """The guest is lost."""

    why: str


@record(frozen=True, kw_only=True)
class Memory(Message, op="memory", by="the keeper"):
    """All memory has arrived; from the host that the guest has left: nothing is held there any more."""

    bytes: int = 0
    """That went after the pause."""
    faults: int | None = None
    """Pages that the guest waited for; this and what follows come from its present host only."""
    fault_p50_us: int | None = None
    """Microseconds that half of them took at the most."""
    demanded: int | None = None
    """Pages that were asked for one by one."""
    zeros: int | None = None
    """Pages of zeros, which were only named."""
    stored: int | None = None
    """Bytes that had gone before the pause."""


# -- the keeper as the source of the next move ----------------------------------------------------------------------------------------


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


@record(frozen=True, kw_only=True)
class Move(Message, op="move", by="the agent", answered=(Progress, Doubt, Moved)):
    """Be the source of the guest's move to another node."""

    to: NodeInfo
    request: dict[str, Any]
    """The agent's part of ``prepare``, to be passed on as it is."""
    timeout: float = 0.0
    """As in omdiscd's order."""
    stretch: bool = False
    """As in omdiscd's order."""
    memory: tuple[str, int] = ("auto", 0)
    """How memory travels, and the limit in bits a second."""


@record(frozen=True, kw_only=True)
class Marked(Message, op="marked", by="the agent"):
    """It is noted."""


@record(frozen=True, kw_only=True)
class Mark(Message, op="mark", by="the keeper", answered=(Marked,)):
    """The guest stands still, dumped, and all that it has written is at home: what it does from now on comes after this checkpoint."""

    number: int


@record(frozen=True, kw_only=True)
class Saved(Message, op="saved", by="the keeper"):
    """The guest runs on, and the agent has its checkpoint; or there is none."""

    number: int
    pause_ms: float = 0.0
    bytes: int = 0
    """That were sent."""
    error: ErrorMap | None = None


@record(frozen=True, kw_only=True)
class Save(Message, op="save", by="the agent", answered=(Saved,)):
    """Take a checkpoint of the guest, and send it by a channel."""

    number: int
    request: dict[str, Any]
    """As in ``move``: how home is reached."""
    ahead: bool = False
    """Whether memory may come ahead of the images."""


@record(frozen=True, kw_only=True)
class Held(Message, op="held", by="the agent"):
    """Nothing is on its way from home any more."""

    misnamed: list[str] = field(default_factory=list)
    """Open files of the guest that were renamed or replaced at home."""


@record(frozen=True, kw_only=True)
class Hold(Message, op="hold", by="the keeper", answered=(Held,)):
    """Send no more input: the guest is about to be frozen."""

    ports: list[int] = field(default_factory=list)
    """At which it takes connections: new ones are to wait."""
    quiet: bool = False
    """Whether it has no network sockets: nothing of home's network need reach its cell any more."""


@record(frozen=True, kw_only=True)
class NetworkHeld(Message, op="network held", by="the agent"):
    """It is so."""


@record(frozen=True, kw_only=True)
class HoldNetwork(Message, op="hold network", by="the keeper", answered=(NetworkHeld,)):
    """The guest stands still: what is for its sockets is to wait at home."""

    connections: list[tuple[str, tuple[str, int], tuple[str, int]]] = field(default_factory=list)
    """Protocol, its own address and port, and those of the other end."""
    pids: list[int] | None = None
    """At home only: its processes, which have the sockets."""


@record(frozen=True, kw_only=True)
class LetFinish(Message, op="let finish", by="the keeper", answered=(NetworkHeld,)):
    """After ``hold network``: connections that the guest has closed, and whose last words this host still sends when it has moved on."""

    connections: list[tuple[str, tuple[str, int], tuple[str, int]]]
    """As in ``hold network``."""


@record(frozen=True, kw_only=True)
class Unhold(Message, op="unhold", by="the keeper"):
    """Input flows again: the move was given up."""


@record(frozen=True, kw_only=True)
class Expired(Message, op="expired", by="the agent"):
    """It is done."""

    keeps: bool = False
    """Whether the agent knows ``keep names``."""
    knows: bool = False
    """The same of ``replaced``."""
    misnamed: list[str] = field(default_factory=list)
    """As in ``held``."""
    originals: list[Original] = field(default_factory=list)
    """Unlinked files that the guest shares with processes at home."""


@record(frozen=True, kw_only=True)
class Expire(Message, op="expire", by="the keeper", answered=(Expired,)):
    """Names of files that the destination may know from before the freeze are to be looked up again."""

    leaves: list[int] | None = None
    """At home only: processes of the guest, which have named pipes open."""
    unread: dict[int, int] | None = None
    """With it: bytes in its pipes that it has not read, by the pipe's inode."""
    heard: bool = True
    """Also those of which it would be told if they changed."""


@record(frozen=True, kw_only=True)
class Replaced(Message, op="replaced", by="the agent"):
    """These."""

    names: list[str]


@record(frozen=True, kw_only=True)
class AskReplaced(Message, op="replaced", by="the keeper", answered=(Replaced,)):
    """The copy has opened its files by their names: which of them are those of other files now?"""


@record(frozen=True, kw_only=True)
class NamesKept(Message, op="names kept", by="the agent"):
    """It is done."""

    count: int


@record(frozen=True, kw_only=True)
class KeepNames(Message, op="keep names", by="the keeper", answered=(NamesKept,)):
    """Remember to what these names of the guest's sockets lead, before the copy binds them anew."""

    names: list[str]


@record(frozen=True, kw_only=True)
class NamesAreBack(Message, op="names are back", by="the agent"):
    """It is done."""


@record(frozen=True, kw_only=True)
class NamesBack(Message, op="names back", by="the keeper", answered=(NamesAreBack,)):
    """The copy is given up: the names lead to the guest's sockets again."""


@record(frozen=True, kw_only=True)
class Locks(Message, op="locks", by="the agent"):
    """As home's file server tells them."""

    locks: list[HeldLock] = field(default_factory=list)


@record(frozen=True, kw_only=True)
class AskLocks(Message, op="locks", by="the keeper", answered=(Locks,)):
    """Which file locks has the guest?"""


@record(frozen=True, kw_only=True)
class Unlocked(Message, op="unlocked", by="the agent"):
    """It is done."""


@record(frozen=True, kw_only=True)
class Unlock(Message, op="unlock", by="the keeper", answered=(Unlocked,)):
    """The copy is about to ask for the guest's locks: it may have them."""


@record(frozen=True, kw_only=True)
class Relocked(Message, op="relocked", by="the agent"):
    """It is done."""


@record(frozen=True, kw_only=True)
class Relock(Message, op="relock", by="the keeper", answered=(Relocked,)):
    """The copy is given up: the locks are the guest's again."""


@record(frozen=True, kw_only=True)
class Inherited(Message, op="inherited", by="the agent"):
    """It is done."""

    whole: bool = False
    """Whether the copy gets locks of each kind in this way, not only record locks."""


@record(frozen=True, kw_only=True)
class Inherit(Message, op="inherit", by="the keeper", answered=(Inherited,)):
    """At home only: the copy may have the locks of these frozen processes; none: it is given up."""

    pids: list[int]


@record(frozen=True, kw_only=True)
class Leave(Message, op="leave", by="the agent"):
    """It is done."""


@record(frozen=True, kw_only=True)
class Leaves(Message, op="leaves", by="the keeper", answered=(Leave,)):
    """At home only: these processes are the guest that leaves, and home's file server is to serve it as who they are by now."""

    pids: list[int]


# -- questions before the guest runs --------------------------------------------------------------------------------------------------


@record(frozen=True, kw_only=True)
class Clocks(Message, op="clocks", by="the agent"):
    """What the guest's clocks are to show now, in nanoseconds."""

    monotonic: int
    boottime: int
    ahead: tuple[int, int] = (0, 0)
    """By how much these are ahead of home's own."""


@record(frozen=True, kw_only=True)
class AskClocks(Message, op="clocks?", by="the keeper", answered=(Clocks,)):
    """What time is it at home?"""


@record(frozen=True, kw_only=True)
class Ends(Message, op="ends", by="the agent"):
    """Home's ends of what was proxied, and who the process was when it left."""

    pid: int
    """Of the agent, which has them open."""
    fds: dict[int, int]
    """Its descriptor for each."""
    uids: list[int]
    gids: list[int]
    rights: Rights = field(default_factory=Rights)
    cgroups: Cgroups = field(default_factory=Cgroups)
    files: dict[int, int] | None = None
    """Its descriptor for each open file whose position the guest shares with processes at home."""


@record(frozen=True, kw_only=True)
class AskEnds(Message, op="ends?", by="the keeper", answered=(Ends,)):
    """At home only: which pipes and terminal does the guest get, and what may it be?"""


@record(frozen=True, kw_only=True)
class Refused(Message, op="refused", by="the agent"):
    """Those that it may not."""

    files: list[str]
    sockets: list[str] = field(default_factory=list)


@record(frozen=True, kw_only=True)
class Elsewhere(Message, op="elsewhere", by="the agent"):
    """The copy is about to run: the guest does not go on here, even if the copy's node knows nothing of it later."""


@record(frozen=True, kw_only=True)
class AskRefused(Message, op="refused?", by="the keeper", answered=(Refused,)):
    """At home only: may the guest open these files, as its images would have it?"""

    files: list[Any]
    """Path and kind of access of each."""
    sockets: list[tuple[str, tuple[str, int], tuple[str, int]]] = field(default_factory=list)
    """And have these sockets?  As in ``hold network``; port 0: it is not connected."""


@record(frozen=True, kw_only=True)
class Busy(Message, op="busy", by="the agent"):
    """Those of them for which the agent still holds bytes that a reader has not taken."""

    busy: list[int]
    originals: list[Original] = field(default_factory=list)
    """As in ``expired``: the guest is to get these, not copies."""


@record(frozen=True, kw_only=True)
class AskBusy(Message, op="busy?", by="the keeper", answered=(Busy,)):
    """At home only: which outputs does the guest not write to itself yet?"""

    unread: dict[int, int] = field(default_factory=dict)
    """Bytes in its pipes that it has not read, by the pipe's inode."""


# -- from home ------------------------------------------------------------------------------------------------------------------------


@record(frozen=True, kw_only=True)
class Signal(Message, op="signal", by="the agent"):
    """The deputy got this signal, which is the guest's."""

    sig: int
    group: bool = False
    """Whether its process group gets it."""
    sender: int = 0
    """The pid at home of who sent it."""


@record(frozen=True, kw_only=True)
class Kill(Message, op="kill", by="the agent"):
    """End the guest."""


@record(frozen=True, kw_only=True)
class MayRun(Message, op="may run", by="the agent"):
    """Only with checkpoints: the guest may run for so long; afterwards home may have started it again elsewhere."""

    until: int
    """By the monotonic clock of :class:`Clocks`, in nanoseconds; used only where ``expires`` is missing."""
    expires: int | None = None
    """By the keeper's own clock: ``sent`` of its last :class:`Ping`, plus a duration."""


@record(frozen=True, kw_only=True)
class AskMayRun(Message, op="ask may run", by="the keeper", answered=(MayRun,)):
    """Only where ``prepare`` said ``leased``: ``go`` has come, may the copy begin?"""

    sent: int | None = None
    """As in :class:`Ping`."""


@record(frozen=True, kw_only=True)
class Foreground(Message, op="foreground", by="the agent"):
    """Whether the guest is in the foreground of its terminal."""

    on: bool


@record(frozen=True, kw_only=True)
class Looked(Message, op="looked", by="the keeper"):
    """The guest as its host sees it."""

    facts: dict[str, Any]
    """``mig.model.ProcessFacts`` with the reasons."""


@record(frozen=True, kw_only=True)
class Look(Message, op="look", by="the agent", answered=(Looked,)):
    """What speaks against a move of the guest from where it is?"""


@record(frozen=True, kw_only=True)
class Answer(Message, op="answer", by="the keeper"):
    """The answer to what has a number."""

    id: int
    on: bool
    """Yes, or it is done."""


@record(frozen=True, kw_only=True)
class Mapped(Message, op="mapped?", by="the agent", answered=(Answer,)):
    """Has the guest this file mapped, and shares it?"""

    id: int
    ino: int
    name: str
    sleeps: bool = False
    """Only if a thread sleeps on a futex in it."""


@record(frozen=True, kw_only=True)
class Dying(Message, op="dying?", by="the agent", answered=(Answer,)):
    """Is the cell being killed?"""

    id: int


@record(frozen=True, kw_only=True)
class Caller(Message, op="caller?", by="the agent", answered=(Answer,)):
    """About a thread of the guest that waits for the file server."""

    id: int
    what: str
    """``position``: is it in a call that uses the file position?  ``offset``: in one that does not?  ``border``: was its program told to
    stay on one file system, and not to start at this mount point of home's?  ``pipe``: is it opening a file?  ``locker``: is it flock(1) or
    a shell?  ``locked``: has any process of the guest locked a directory of home's?"""
    tid: int
    """As the keeper numbers it."""
    ino: int
    """Of the file or directory, as its host shows it."""


@record(frozen=True, kw_only=True)
class StandStill(Message, op="stand still", by="the agent", answered=(Answer,)):
    """No thread of the guest gets back to its program, because home uses memory of a file that the guest has mapped; or it goes on."""

    id: int
    on: bool


@record(frozen=True, kw_only=True)
class Joined(Message, op="joined", by="the agent"):
    """Packets go and come."""


@record(frozen=True, kw_only=True)
class Speaks(Message, op="speaks", by="the keeper", answered=(Joined,)):
    """The guest uses its network for the first time in this cell.  A channel for packets is there."""


@record(frozen=True, kw_only=True)
class Bound(Message, op="bound", by="the keeper"):
    """Who has that port: the address to which the guest has bound it; empty: nobody."""

    protocol: str
    local: tuple[str, int]
    address: str


@record(frozen=True, kw_only=True)
class AskBound(Message, op="bound?", by="the agent", answered=(Bound,)):
    """Somebody wants to reach a port that nobody has at home: is the guest there?"""

    protocol: str
    """``tcp`` or ``udp``."""
    local: tuple[str, int]
    """The address and port that are wanted."""


@record(frozen=True, kw_only=True)
class Network(Message, op="network", by="the agent"):
    """Home has other addresses or routes, or other ports for the guest."""

    network: HomesNetwork


@record(frozen=True, kw_only=True)
class PortsWanted(Message, op="ports wanted", by="the keeper", answered=(Network,)):
    """The guest is running out of ephemeral ports."""

    count: int
    """How many it needs in all."""


@record(frozen=True, kw_only=True)
class PortsUsed(Message, op="ports used", by="the keeper"):
    """The guest uses other ports than before, or the cell has another pool."""

    pool: list[tuple[int, int]]
    """The pool that the cell had when this was counted."""
    wanted: int
    """How many ephemeral ports the guest needs."""
    bound: list[tuple[str, str, int]]
    """Protocol, address and port at which it takes connections or datagrams; ``::`` stands for IPv6 only."""
    tcp: list[tuple[int, int]]
    """The ranges of ports at which it has any TCP socket."""
    udp: list[tuple[int, int]]
    """The same of UDP."""
    groups: list[str] = field(default_factory=list)
    """The multicast groups that it has joined."""


@record(frozen=True, kw_only=True)
class Datagram(Message, op="datagram", by="the agent"):
    """A datagram for the guest that is too large for a netfilter queue."""

    packet: bytes
    """With its IP header."""


@record(frozen=True, kw_only=True)
class InUse(Message, op="in use", by="the agent"):
    """Programs at home have these names and ports now."""

    taken: Taken


@record(frozen=True, kw_only=True)
class Offer(Message, op="offer", by="the agent", answered=(Answer,)):
    """Have a unix socket in the place of one of home's, for the guest to connect to."""

    id: int
    number: int
    """Names home's socket."""
    kind: int
    """The type of the socket; 0: it is gone."""


# -- by what is done with them --------------------------------------------------------------------------------------------------------

NEWS = (
    Ping,
    AskMayRun,
    Accepted,
    Running,
    Stored,
    Stats,
    Speaks,
    Bound,
    Stopped,
    Continued,
    Shelved,
    Exit,
    Lost,
    Duplicated,
    Memory,
    Progress,
    Doubt,
    Moved,
    Mark,
    Saved,
)
QUESTIONS = (
    Hold, HoldNetwork, LetFinish, Unhold, Expire, AskReplaced, KeepNames, NamesBack, AskLocks, Unlock, Relock, Inherit, Leaves, AskClocks,
    AskEnds, AskRefused, AskBusy, Answer, PortsWanted, PortsUsed,
)  # fmt: skip
FROM_AGENT = (
    Elsewhere, Signal, Kill, MayRun, Pong, Foreground, Move, Save, Look, Offer, Mapped, Dying, StandStill, AskBound, Network, InUse,
    Datagram, Unit, Caller,
)  # fmt: skip
