"""Source to destination.

Each move has one connection. The source is the home agent for the first move, and later the keeper that the guest leaves. It connects to
the destination's omdiscd and sends ``prepare``. omdiscd checks the request and passes it and the connection to a keeper, which acts as
the destination from then on. Anything but ``go`` kills the restored copy: ``abort``, an unexpected message or a closed connection.
"""

from __future__ import annotations

from dataclasses import field
from typing import Any

from mig.errors import ErrorMap
from mig.kernel.cgroup_limits import Limits
from mig.messages.message import Message
from mig.messages.start import Start
from mig.model import Mapped, NodeInfo, ProcessFacts
from mig.records import record

WARNINGS = -4
"""The key in :attr:`Images.rest` for the notices that an older home has ignored (:mod:`mig.cell.older_home`)."""


@record(frozen=True, kw_only=True)
class Refused(Message, op="refused", by="the destination's omdiscd"):
    """The destination refuses the process; nothing was prepared."""

    reasons: list[str] = field(default_factory=list)


@record(frozen=True, kw_only=True)
class Failed(Message, op="failed", by="the destination"):
    """A step failed at the destination; ``aborted`` follows, or the connection closes."""

    error: ErrorMap


@record(frozen=True, kw_only=True)
class Aborted(Message, op="aborted", by="the destination"):
    """The destination has killed the guest's copy."""


@record(frozen=True, kw_only=True)
class Prepared(Message, op="prepared", by="the destination"):
    """The destination has created the cell."""

    took_ms: float = 0.0
    """Milliseconds that creating the cell took."""
    no_pager: str = "an older version runs there"
    """Why all memory must be in the images; empty if pre-copy and post-copy are possible."""
    restores: int = 0
    """The destination's restore capability level (``mig.migration.peer.RESTORES``)."""
    network: str = "an older version runs there"
    """Why the cell cannot use home's network; empty if it can."""
    shares: bool = False
    """Whether shared memory may come before the images, which then lack it."""
    rings: list[int] = field(default_factory=list)
    """The offsets of an io_uring's counters in the destination's kernel; empty if io_uring is restricted or the node is older."""
    looks_up: bool = False
    """Whether the destination understands ``look up``."""
    connects: bool = False
    """Whether the destination understands ``connections``."""
    pins: bool = False
    """Whether connections with both ends in the process tree stay inside the cell (``mig.network.internal``)."""
    device: int = -1
    """The device number that the guest's files have there; 0: home's own."""
    shm: bool = False
    """Whether the guest has home's /dev/shm there."""
    starts: bool = False
    """Whether the destination executes the program in ``prepare``. It then sends ``ready`` without waiting for images."""
    takes_prefixes: bool = False
    """Whether the destination delivers that program's ``prefixes``, so that home must not send them again."""


MainRoute = tuple[str, int, str, str, int, int, int, bool]
"""A route's destination, prefix length, gateway, source address, metric, protocol and scope, and whether it has the flag ``onlink``."""


@record(frozen=True, kw_only=True)
class HomesNetwork(Mapped):
    """The description of home's network that a cell needs in order to reproduce it."""

    device: str
    """The name of the interface that carries the cell's packets."""
    mtu: int
    """The interface's MTU in bytes."""
    addresses: list[str]
    routes: list[tuple[str, str]]
    """Each route's prefix, and the source address that home uses for it; an empty address means unreachable."""
    ports: tuple[int, int]
    """The first and last ephemeral port of the guest, used if ``pool`` is empty or the keeper does not know that field."""
    kept: list[str] = field(default_factory=list)
    """Ports that home reserves exclusively for the guest.

    ``tcp 8080`` covers all of home's IPv4 addresses; ``tcp 127.0.0.1:8080`` or ``tcp ::1:8080`` covers one address.
    """
    shared: list[int] = field(default_factory=list)
    """The guest's UDP ports that programs at home may have too; empty from an older home."""
    loopback6: bool = False
    """Whether home has ``::1`` and shares it with the guest."""
    broadcasts: list[str] = field(default_factory=list)
    """The broadcast addresses of home's subnets."""
    pool: list[tuple[int, int]] = field(default_factory=list)
    """The guest's ephemeral port ranges, as first and last port; empty from an older home, which sends only ``ports``."""
    lost: list[tuple[str, str, int]] = field(default_factory=list)
    """Protocol, address and port of the guest's bindings that conflict with a program at home. Those sockets are aborted."""
    required: bool = False
    """Whether the guest must not fall back to its host's network, because home's firewall has rules by user or cgroup."""
    private_ports: list[tuple[str, int]] = field(default_factory=list)
    """Protocol and port of bindings that were in use at home when the guest resumed. Only the guest can reach its sockets there."""
    private_addresses: list[str] = field(default_factory=list)
    """Addresses that the guest's sockets had, and home did not, when the guest resumed. They exist only in the cell."""
    interfaces: list[tuple[int, str, str]] = field(default_factory=list)
    """Index, name and hexadecimal MAC address, if any, of ``device`` and of home's other interfaces; empty from an older home."""
    subnets: dict[str, tuple[int, str, str]] = field(default_factory=dict)
    """For each of ``addresses``, its prefix length, its configured broadcast address if any, and the name of its interface."""
    main_routes: list[MainRoute] = field(default_factory=list)
    """The routes through ``device`` in home's main table, which the cell only shows."""
    is_complete: bool = False
    """Whether that table has no other routes, and no other interface is up except loopback."""
    sysctls: dict[str, int] = field(default_factory=dict)
    """The settings of :mod:`mig.network.socket_defaults`; empty from an older home."""


@record(frozen=True, kw_only=True)
class Taken(Mapped):
    """The socket names, ports and IPC objects that programs at home use, and that must appear in use to a guest."""

    names: list[tuple[bytes, int, bool, int]] = field(default_factory=list)
    """Abstract unix socket names, each with the socket's type, whether it accepts connections or datagrams, and its inode."""
    ports: list[tuple[str, int]] = field(default_factory=list)
    """Address and port of each TCP listener, and then of each socket that is only bound; ``::`` means IPv6 only."""
    datagrams: list[tuple[str, int]] = field(default_factory=list)
    """Address and port of each bound UDP socket."""
    objects: list[tuple[str, int, int]] = field(default_factory=list)
    """System V objects: ``shm``, ``sem`` or ``msg``, key, number."""
    queues: list[str] = field(default_factory=list)
    """Names of POSIX message queues."""


@record(frozen=True, kw_only=True)
class HomesPart(Message, op="prepare", by="the home agent"):
    """The part of ``prepare`` that says how the cell reaches home.  A keeper that is the source passes it on as it is."""

    version: int = field(default=1, metadata={"key": "v"})
    """The protocol version (``mig.wire.VERSION``)."""
    mid: str
    """The ID of the move."""
    epoch: int
    """The epoch of the stay that this move begins."""
    kind: str = field(default="remote", metadata={"key": "mode"})
    """Where the cell is: ``remote`` or ``home``. With ``store`` there is no cell, and the images are written to home's disk."""
    home: NodeInfo
    """The guest's home node."""
    agent: tuple[str, int]
    """Address and port at which the home agent expects the keeper."""
    files: tuple[str, int]
    """Address and port of home's file server."""
    token: bytes
    """The secret with which the keeper authenticates to the agent and the file server."""
    nmigs: int = 1
    """The number of moves of the guest, including this one."""
    deputy: int | None = None
    """The deputy's PID, if it differs from the guest's because that PID was in use at a restart from a checkpoint."""
    hold_s: float = 0.0
    """Seconds for which no balancer may move the guest again."""
    survivors: bool | None = None
    """Whether home can serve processes that outlive the guest's root."""
    syncs: bool | None = None
    """Whether home knows ``sync``."""
    root_group: int | None = None
    """The process group of the guest's root, if that has exited. The facts then describe one of the other processes."""
    store: bool = False
    """Whether the kind is ``store``."""
    home_decides: bool = False
    """Whether home's file server decides about all permissions; that of an older version leaves some to the host's kernel."""
    opens_ahead: bool | None = None
    """Whether the cell may open mapped files before the freeze, because home reports those that change in between."""
    syncs_output: bool | None = None
    """Whether home acknowledges a SYNC frame of an output pipe."""
    saves: bool | None = None
    """Whether the guest is checkpointed. Home then serves its files even when it runs at home, so that its changes can be undone."""
    keeps_sockets: bool | None = None
    """Whether home can store and resume a guest that has sockets of TCP or UDP."""
    counts_packets: bool | None = None
    """Whether home knows ``ask packets``."""
    shows_children: bool | None = None
    """Whether home knows ``show``."""
    taken: Taken | None = None
    """Names and ports that are in use at home; missing: an older home does not tell."""
    leased: bool | None = None
    """Whether home may restart the guest elsewhere, so that the copy needs a lease before its first instruction."""
    network: HomesNetwork | None = None
    """Home's network; missing: home cannot lend it, and the guest uses its host's."""
    devices: list[str] | None = None
    """The entries of home's /dev to which the cell's should link (:mod:`mig.agent.resources.devices`)."""
    limits: Limits | None = None
    """The hard limits of the guest's cgroups at home."""
    cpu_s: float | None = None
    """The guest's CPU seconds as last reported to home. After a restart they include the work that was lost."""
    children: bool | None = None
    """Whether home reserves PID ranges and creates child deputies (:mod:`mig.messages.children`)."""
    lost_parent: bool | None = None
    """Whether the job was resumed from a checkpoint without its parent, whose exit home therefore never reports."""
    relatives: dict[int, int] | None = None
    """For a part: the process group of each other process of its job, by PID (:mod:`mig.cell.split.relatives`)."""
    mount: str | None = None
    """The ID of the mount that the user's last guest has left on this host, or "" (``mig.standby``); missing: home keeps no mounts."""


@record(frozen=True, kw_only=True)
class MemorySource(Mapped):
    """Where the destination's pager fetches memory."""

    mode: str
    """The transfer mode: ``post-copy``, ``pre-copy`` or ``pre-copy-only``."""
    node: int
    """The id of the source's node."""
    name: str = ""
    """The name of the source's node."""
    addr: str
    port: int
    token: bytes
    """The secret with which the pager authenticates to the page source."""
    signs: bool = False
    """Whether the page source signs its TLS handshake with the token (``mig.trust.signed_handshake``)."""


@record(frozen=True, kw_only=True)
class PagesAhead(Message, op="pages ahead", by="the source"):
    """For checkpoints only: the memory is transferred before the images, and can be fetched from ``source``."""

    source: MemorySource
    pids: list[int]
    """The PID of each process in the guest's namespace, by process index."""


@record(frozen=True, kw_only=True)
class SourcesPart(Message, op="prepare", by="the source"):
    """The part of ``prepare`` that describes the process."""

    facts: ProcessFacts
    """The facts about the process that a destination needs."""
    used: list[Any] = field(default_factory=list)
    """The parts of mapped files that the process uses, to be prefetched (``mig.homefs.client.prefetch.Pieces``)."""
    memory_source: dict[str, Any] = field(default_factory=dict, metadata={"key": "memory"})
    """A ``MemorySource`` as a map; empty if the images contain all memory."""
    start: Start | None = None
    """The program to execute, if the process has not begun to run it. No images follow then."""


@record(frozen=True, kw_only=True)
class Prepare(HomesPart, SourcesPart, op="prepare", by="the source", answered=(Refused, Prepared, Failed)):
    """Ask the destination to accept a process and to create a cell for it. Combines home's part and the source's part."""


@record(frozen=True, kw_only=True)
class KeepersRequest(Prepare, op="prepare", by="the destination's omdiscd"):
    """The ``prepare`` request as omdiscd passes it to a new keeper. omdiscd sets the added fields itself, whatever the source sent."""

    root_allowed: bool = False
    """Whether the guest may run as root."""
    withhold: list[int] = field(default_factory=list)
    """Groups that the guest has at home and does not get here."""
    patience: float = 1.0
    """The largest timeout factor among the nodes that take part in the move."""
    source: int = 0
    """The id of the node from which the guest comes."""


@record(frozen=True, kw_only=True)
class Ready(Message, op="ready", by="the destination"):
    """The guest's copy is restored and frozen."""

    images_ms: float | None = None
    """Milliseconds that the images took to arrive."""
    restore_ms: float | None = None
    """Milliseconds from the arrival of the images to the end of the restore."""


@record(frozen=True, kw_only=True)
class Ahead(Message, op="ahead", by="the source"):
    """Send shared memory ahead of the images, which omit it. The raw bytes follow; later messages overwrite earlier ones."""

    number: int
    """The ID of the shared memory area."""
    name: str = ""
    """The name of the area's memfd."""
    file: bool = False
    """Whether the area is an unlinked file of /dev/shm."""
    parts: list[tuple[int, int]] = field(default_factory=list)
    """Start and end offset of each extent that follows."""
    zeros: list[tuple[int, int]] = field(default_factory=list)
    """Start and end offset of each extent that has become a hole."""


@record(frozen=True, kw_only=True)
class Connections(Message, op="connections", by="the source"):
    """A batch of the frozen process's TCP connections, which the images omit."""

    each: list[Any]
    """One ``mig.network.plain.Saved`` for each connection."""


@record(frozen=True, kw_only=True)
class LookedUp(Message, op="looked up", by="the destination"):
    """The destination's kernel has cached the directory entries named in ``look up``."""


@record(frozen=True, kw_only=True)
class LookUp(Message, op="look up", by="the source", answered=(LookedUp,)):
    """Look up, ahead of the freeze, the home files that the restore will need."""

    names: list[str]
    mapped: list[str] = field(default_factory=list)
    """The files among ``names`` that are only mapped privately and have no descriptor. They may be opened now."""


@record(frozen=True, kw_only=True)
class Images(Message, op="images", by="the source", answered=(Ready, Failed)):
    """CRIU's images, whose bytes follow without frames, in this order."""

    files: list[Any]
    """Name and size of each."""
    rest: dict[int, bytes] = field(default_factory=dict)
    """Unread input, by the number of its pipe or terminal (``mig.channels.unread_input``). See also :data:`WARNINGS`."""
    settings: list[Any] | None = None
    """What CRIU does not carry (``mig.criu.process_attrs``)."""
    sockets: list[dict[str, Any]] = field(default_factory=list)
    """The state of TCP and UDP sockets that CRIU does not save (``mig.network.socket_state``)."""
    connections: int = 0
    """The number of connections that the images omit because ``connections`` messages carried them."""
    uses: dict[int, str] = field(default_factory=dict)
    """The CPU features that each process may use."""
    lacking: list[Any] | None = field(default=None, metadata={"key": "memory"})
    """Memory that the images lack, by process; missing: they hold all of it."""
    facts: ProcessFacts | None = None
    """With a checkpoint only: the guest as it was then."""
    shared: list[tuple[str, int, int]] = field(default_factory=list)
    """Shared memory that was sent ahead of the images: the omitted image's name, the area's ID and its size in bytes."""
    same_mapped: bool = False
    """Whether the mapped paths named in ``look up`` still refer to the same files."""
    cpu_s: float | None = None
    """The guest's CPU seconds at the freeze."""
    realtime: int = 0
    """The source's wall clock after the freeze, in nanoseconds; 0 for a stored guest or a checkpoint."""
    keeps_datagrams: bool | None = None
    """Whether ``sockets`` has all datagrams and pending errors of the UDP sockets. An older source may have lost some."""


@record(frozen=True, kw_only=True)
class Filled(Message, op="filled", by="the destination"):
    """The destination has received all memory."""


@record(frozen=True, kw_only=True)
class Fill(Message, op="fill", by="the source", answered=(Filled, Failed)):
    """Fetch all memory before the guest runs: nothing may stay on the source's node."""


@record(frozen=True, kw_only=True)
class Running(Message, op="running", by="the destination"):
    """The destination has recorded in its journal that it owns the guest, and the guest is running."""

    host_pid: int = 0
    """The guest's PID on the destination, or 0 if the guest is stored."""
    cpu_ms: float = 0.0
    """Milliseconds of CPU that the move has cost there."""


@record(frozen=True, kw_only=True)
class Go(Message, op="go", by="the source", answered=(Running,)):
    """The move is committed: let the copy run.  If no answer comes the source asks the destination's omdiscd (``ask``) until it knows."""

    unconfirmed: list[str] | None = None
    """Present if home has not answered ``replaced`` in time: the open files that had been replaced before the move."""
    signals: list[tuple[int, int]] | None = None
    """PID and signal of each SIGSTOP or SIGCONT that the original on a host has got since its dump.  An older node ignores them."""


@record(frozen=True, kw_only=True)
class Known(Message, op="known", by="the source"):
    """The source has received ``running`` and will not ask about this move, so the destination may delete its journal."""


@record(frozen=True, kw_only=True)
class Abort(Message, op="abort", by="the source", answered=(Aborted,)):
    """Abort the move: kill the copy, and leave the process at the source."""
