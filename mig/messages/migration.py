"""Source to destination.

One connection for each move.  The source is the home agent at a first move, and later the keeper that the guest leaves.  It connects to the
destination's omdiscd and says ``prepare``.  omdiscd judges that request and hands connection and request to a keeper, which speaks for the
destination from then on.  Whatever is not ``go`` ends the copy: ``abort``, any other word, the end of the connection.
"""

from __future__ import annotations

from dataclasses import field
from typing import Any

from mig.errors import ErrorMap
from mig.kernel.cgroup_limits import Limits
from mig.messages.message import Message
from mig.model import Mapped, NodeInfo, ProcessFacts
from mig.records import record


@record(frozen=True, kw_only=True)
class Refused(Message, op="refused", by="the destination's omdiscd"):
    """The process may not come; nothing was prepared."""

    reasons: list[str] = field(default_factory=list)


@record(frozen=True, kw_only=True)
class Failed(Message, op="failed", by="the destination"):
    """A step failed there; ``aborted`` follows, or the end of the connection."""

    error: ErrorMap


@record(frozen=True, kw_only=True)
class Aborted(Message, op="aborted", by="the destination"):
    """The copy is gone."""


@record(frozen=True, kw_only=True)
class Prepared(Message, op="prepared", by="the destination"):
    """The cell is there."""

    took_ms: float = 0.0
    """Milliseconds that making it took."""
    no_pager: str = "an older version runs there"
    """Why all memory has to be in the images; empty: it may come before and after them."""
    restores: int = 0
    """How much this destination can restore (``mig.migration.peer.RESTORES``)."""
    network: str = "an older version runs there"
    """Why the cell has not home's network; empty: it has."""
    shares: bool = False
    """Whether shared memory may come before the images, which then lack it."""
    rings: list[int] = field(default_factory=list)
    """Where its kernel has the counters of an io_uring; empty: not everybody may make one, or an older version runs there."""
    looks_up: bool = False
    """Whether it knows ``look up``."""
    connects: bool = False
    """Whether it takes ``connections``."""
    pins: bool = False
    """Whether it keeps connections with both ends in the tree inside the cell (``mig.network.internal``)."""
    device: int = -1
    """The device number that the guest's files have there; 0: home's own."""
    shm: bool = False
    """Whether the guest has home's /dev/shm there."""


@record(frozen=True, kw_only=True)
class HomesNetwork(Mapped):
    """What a cell must know to have its home's network."""

    device: str
    """The name of the one device."""
    mtu: int
    """Bytes of its largest packet."""
    addresses: list[str]
    routes: list[tuple[str, str]]
    """Prefixes, and the address from which home reaches each; empty: it has no route there."""
    ports: tuple[int, int]
    """First and last of those from which the guest connects if there is no ``pool``, or its keeper knows none."""
    kept: list[str] = field(default_factory=list)
    """Ports that home keeps for it, so that nobody but itself is there: ``tcp 8080`` at each of home's IPv4 addresses, ``tcp
    127.0.0.1:8080`` or ``tcp ::1:8080`` at one."""
    loopback6: bool = False
    """Whether home has ``::1``, and lends it."""
    broadcasts: list[str] = field(default_factory=list)
    """The broadcast addresses of home's subnets."""
    pool: list[tuple[int, int]] = field(default_factory=list)
    """The ranges of ports from which the guest connects, first and last of each; empty: an older home has only ``ports``."""
    lost: list[tuple[str, str, int]] = field(default_factory=list)
    """Protocol, address and port of what the guest has bound though another program has it at home: its sockets there are aborted."""
    required: bool = False
    """Whether the guest may not have its host's network instead, because home's firewall has rules by user or cgroup."""
    private_ports: list[tuple[str, int]] = field(default_factory=list)
    """Protocol and port of what another program had at home when the guest resumed: only its own processes reach its socket there."""
    private_addresses: list[str] = field(default_factory=list)
    """Addresses that its sockets had when it resumed, and home had not: they exist only in its cell."""


@record(frozen=True, kw_only=True)
class Taken(Mapped):
    """What programs at home have, and a guest therefore finds in use."""

    names: list[tuple[bytes, int, bool, int]] = field(default_factory=list)
    """Abstract names of unix sockets, each with its socket's type, whether that takes connections or datagrams, and its inode."""
    ports: list[tuple[str, int]] = field(default_factory=list)
    """Addresses and ports at which TCP connections are taken; ``::`` stands for those of IPv6 only."""
    datagrams: list[tuple[str, int]] = field(default_factory=list)
    """The same of UDP."""
    objects: list[tuple[str, int, int]] = field(default_factory=list)
    """System V objects: ``shm``, ``sem`` or ``msg``, key, number."""
    queues: list[str] = field(default_factory=list)
    """Names of POSIX message queues."""


@record(frozen=True, kw_only=True)
class HomesPart(Message, op="prepare", by="the home agent"):
    """The part of ``prepare`` that says how the cell reaches home.  A keeper that is the source passes it on as it is."""

    version: int = field(default=1, metadata={"key": "v"})
    """Of the protocol (``mig.wire.VERSION``)."""
    mid: str
    """The number of the move."""
    epoch: int
    """The number of the stay that begins."""
    kind: str = field(default="remote", metadata={"key": "mode"})
    """Where the cell is: ``remote`` or at ``home``; ``store``: there is none, the images are put on home's disk."""
    home: NodeInfo
    """The guest's home node."""
    agent: tuple[str, int]
    """Address and port at which the home agent expects the keeper."""
    files: tuple[str, int]
    """The same of home's file server."""
    token: bytes
    """Proves to both that the keeper is the one that was meant."""
    nmigs: int = 1
    """Moves of the guest, with this one."""
    deputy: int | None = None
    """The process that stands for it at home, where that has not its number: it has gone on from a checkpoint, and the number
    was somebody else's."""
    hold_s: float = 0.0
    """Seconds for which no balancer moves it on."""
    store: bool = False
    """Whether the kind is ``store``."""
    home_decides: bool = False
    """Whether home's file server decides about all permissions; that of an older version leaves some to the host's kernel."""
    opens_ahead: bool | None = None
    """Whether the cell may open mapped files before the freeze: home tells it of those that have changed until then."""
    saves: bool | None = None
    """Whether checkpoints are taken of it: home serves its files then wherever it is, at home too, so that it can undo what it changes."""
    keeps_sockets: bool | None = None
    """Whether home can store and resume a guest that has sockets of TCP or UDP."""
    taken: Taken | None = None
    """Names and ports that are in use at home; missing: an older home does not tell."""
    leased: bool | None = None
    """Whether home may start it again elsewhere, so that the copy needs a permission before its first instruction."""
    network: HomesNetwork | None = None
    """Home's network; missing: home cannot lend it, and the guest uses its host's."""
    limits: Limits | None = None
    """The hard limits of its cgroups at home."""


@record(frozen=True, kw_only=True)
class MemorySource(Mapped):
    """Where the destination's pager fetches memory."""

    mode: str
    """How it travels: ``post-copy``, ``pre-copy`` or ``pre-copy-only``."""
    node: int
    """The id of the source's node."""
    name: str = ""
    """Its name."""
    addr: str
    port: int
    token: bytes
    """Which the pager tells the page source."""


@record(frozen=True, kw_only=True)
class PagesAhead(Message, op="pages ahead", by="the source"):
    """With a checkpoint only: its memory comes ahead of the images, and is to be had there."""

    source: MemorySource
    pids: list[int]
    """The processes as the guest numbers them, each at its index."""


@record(frozen=True, kw_only=True)
class SourcesPart(Message, op="prepare", by="the source"):
    """The part of ``prepare`` that tells of the process."""

    facts: ProcessFacts
    """What a destination must know of it."""
    used: list[Any] = field(default_factory=list)
    """Pieces of mapped files that it uses, to be read before it comes (``mig.homefs.client.prefetch.Pieces``)."""
    memory_source: dict[str, Any] = field(default_factory=dict, metadata={"key": "memory"})
    """``MemorySource``; empty: the images hold all of it."""


@record(frozen=True, kw_only=True)
class Prepare(HomesPart, SourcesPart, op="prepare", by="the source", answered=(Refused, Prepared, Failed)):
    """May this process come?  If so, a cell is made for it.  Both parts together."""


@record(frozen=True, kw_only=True)
class KeepersRequest(Prepare, op="prepare", by="the destination's omdiscd"):
    """``prepare`` as omdiscd hands it to the keeper that it starts, with what this node decides itself, whatever the source wrote there."""

    root_allowed: bool = False
    """Whether the guest may be root's."""
    withhold: list[int] = field(default_factory=list)
    """Groups that the guest has at home and does not get here."""
    patience: float = 1.0
    """The largest factor for limits of time of the nodes that take part."""
    source: int = 0
    """The id of the node from which the guest comes."""


@record(frozen=True, kw_only=True)
class Ready(Message, op="ready", by="the destination"):
    """The copy is restored and stands frozen."""

    images_ms: float | None = None
    """Milliseconds that the images took to arrive."""
    restore_ms: float | None = None
    """Milliseconds from then on."""


@record(frozen=True, kw_only=True)
class Ahead(Message, op="ahead", by="the source"):
    """Shared memory that the images will lack.  Its bytes follow without frames.  What comes later is newer."""

    number: int
    """Of the area."""
    name: str = ""
    """Of its memory file."""
    file: bool = False
    """Whether it is a file of /dev/shm that has no name any more."""
    parts: list[tuple[int, int]] = field(default_factory=list)
    """First byte and end of each that follows."""
    zeros: list[tuple[int, int]] = field(default_factory=list)
    """The same of what holds nothing any more."""


@record(frozen=True, kw_only=True)
class Connections(Message, op="connections", by="the source"):
    """Some connections of the frozen process that the images will lack."""

    each: list[Any]
    """``mig.network.plain.Saved``"""


@record(frozen=True, kw_only=True)
class LookedUp(Message, op="looked up", by="the destination"):
    """Its kernel knows them."""


@record(frozen=True, kw_only=True)
class LookUp(Message, op="look up", by="the source", answered=(LookedUp,)):
    """The process will be frozen next, and the restore will look for these files of home's."""

    names: list[str]
    mapped: list[str] = field(default_factory=list)
    """Those of them that it has mapped privately, and no descriptor of: they may be opened now."""


@record(frozen=True, kw_only=True)
class Images(Message, op="images", by="the source", answered=(Ready, Failed)):
    """CRIU's images, whose bytes follow without frames, in this order."""

    files: list[Any]
    """Name and size of each."""
    rest: dict[int, bytes] = field(default_factory=dict)
    """Input that the guest has not read, by the number of its pipe or terminal."""
    settings: list[Any] | None = None
    """What CRIU does not carry (``mig.criu.process_attrs``)."""
    sockets: list[dict[str, Any]] = field(default_factory=list)
    """What CRIU forgets of sockets of TCP and UDP (``mig.network.socket_state``)."""
    connections: int = 0
    """How many they lack, because ``connections`` has brought them."""
    uses: dict[int, str] = field(default_factory=dict)
    """What each process may use of a CPU."""
    lacking: list[Any] | None = field(default=None, metadata={"key": "memory"})
    """Memory that the images lack, by process; missing: they hold all of it."""
    facts: ProcessFacts | None = None
    """With a checkpoint only: the guest as it was then."""
    shared: list[tuple[str, int, int]] = field(default_factory=list)
    """Shared memory that they lack, because it has come ahead: the image that would have it, the area's number and bytes."""
    same_mapped: bool = False
    """Whether what it has mapped by the names of ``look up`` are the same files as then."""


@record(frozen=True, kw_only=True)
class Filled(Message, op="filled", by="the destination"):
    """All memory is there."""


@record(frozen=True, kw_only=True)
class Fill(Message, op="fill", by="the source", answered=(Filled, Failed)):
    """Fetch all memory before the guest runs: nothing may stay on the source's node."""


@record(frozen=True, kw_only=True)
class Running(Message, op="running", by="the destination"):
    """The guest is ours, which stands in the journal, and runs."""

    host_pid: int = 0
    """Its pid on the destination; 0: it is stored."""
    cpu_ms: float = 0.0
    """Milliseconds of CPU that the move has cost there."""


@record(frozen=True, kw_only=True)
class Go(Message, op="go", by="the source", answered=(Running,)):
    """The move is committed: let the copy run.  If no answer comes the source asks the destination's omdiscd (``ask``) until it knows."""


@record(frozen=True, kw_only=True)
class Known(Message, op="known", by="the source"):
    """``running`` has arrived: nobody will ask about this move, and its journal may go."""


@record(frozen=True, kw_only=True)
class Abort(Message, op="abort", by="the source", answered=(Aborted,)):
    """End the copy: the process stays where it is."""
