"""The records that nodes and processes exchange: identities, node state, and facts about a process tree.

Every class serializes to a map of plain values with ``to_map`` and back with ``from_map``. Unknown keys are ignored, so that nodes of
different versions can talk to each other.
"""

from __future__ import annotations

import copy
import dataclasses
from dataclasses import field
from typing import Any, NotRequired, Self, TypedDict

from mig.records import record


class Mapped:
    """Mixin: build a dataclass from a map, ignoring keys it does not know."""

    @classmethod
    def from_map(cls, m: dict[str, Any]) -> Self:
        """Build from a map of field values; raises ``TypeError`` for what is no map, and when a field without default is missing."""
        if not isinstance(m, dict):
            raise TypeError(f"{cls.__name__}: {type(m).__name__} instead of a map")
        names = _field_names(cls)
        return cls(**{k: v for k, v in m.items() if k in names})

    def to_map(self) -> dict[str, Any]:
        """Serialize the record as a map."""
        return {name: _plain(getattr(self, name)) for name in _field_names(type(self))}


_SCALARS = frozenset((int, float, str, bytes, bool, type(None)))
_FIELD_NAMES: dict[type, dict[str, None]] = {}


def _field_names(kind: type) -> dict[str, None]:
    """Return the field names of a dataclass as an ordered set."""
    if kind not in _FIELD_NAMES:
        _FIELD_NAMES[kind] = dict.fromkeys(f.name for f in dataclasses.fields(kind))
    return _FIELD_NAMES[kind]


def _plain(value: Any) -> Any:
    """Convert a field's value as ``dataclasses.asdict`` does, which is ten times slower because it deep-copies every number."""
    kind = type(value)
    if kind in _SCALARS:
        return value
    if dataclasses.is_dataclass(kind):
        return {name: _plain(getattr(value, name)) for name in _field_names(kind)}
    if kind in (list, tuple):
        return kind(map(_plain, value))
    if kind is dict:
        return {_plain(k): _plain(v) for k, v in value.items()}
    if isinstance(value, tuple) and hasattr(value, "_fields"):
        return kind(*map(_plain, value))
    return copy.deepcopy(value)


@record(frozen=True)
class ProcessId(Mapped):
    """Identifies a process despite PID reuse: its PID, its start time in clock ticks since boot, and the boot id."""

    pid: int
    start: int
    boot: str


@record()
class NodeInfo(Mapped):
    """The state of a node as gossip reports it. Memory is in bytes, load in processes per standard CPU, speed relative to a standard CPU
    (1.0).
    """

    id: int
    name: str
    addr: str
    port: int = 0
    state: str = "alive"  # alive | suspect | dead | left
    incarnation: int = 0
    boot: str = ""
    speed: float = 1.0
    cpus: float = 1.0
    load: float = 0.0
    mem_total: int = 0
    mem_free: int = 0
    guests: int = 0
    accepting: bool = True
    why_not: str = ""
    age_s: float = 0.0
    version: str = ""
    fingerprint: str = ""  # of its certificate (mig.trust.store)
    kernel: str = ""  # release
    criu: str = ""  # what its CRIU can do (mig.criu.features), comma-separated
    cpu: str = ""  # architecture, digest of the CPU's flags and xsave size: nodes of one value run each other's processes
    swap_total: int = 0
    swap_free: int = 0
    psi_cpu: float = -1.0  # pressure of the last 10 s in per cent; -1: the kernel has none
    psi_mem: float = -1.0
    mem_unused: int = -1  # free memory without caches (mem_free includes reclaimable ones); -1: not reported
    pool: str = ""  # adaptive pool: in | leaving | out; "": not reported
    can: str = ""  # its CPU's features (mig.cpu.features); "": an older version
    steps: bool = False  # it counts incarnations as in mig.pool.incarnations; older versions do not
    everywhere: bool = False  # it listens on all its addresses, and advertises one
    patience: float = 1.0  # its timeout scale factor (mig.timeouts)
    serves: str = ""  # its part in service addresses (omdiscd.services.plan)
    diskless: bool = False  # it forgets its stored state at a reboot, so it is neither a guard nor a witness
    starts: bool = False  # it can start a job by exec (mig.migration.starter)


@record()
class External(Mapped):
    """A pipe end, terminal or service connection that a moving tree shares with processes at home, and that is therefore proxied."""

    id: int
    kind: str  # pipe | tty | socket
    key: str  # pipe:[INODE] or socket:[INODE] as in /proc/PID/fd; "tty" for the controlling terminal
    dir: str = "r"  # pipe: r | w, seen from the guest; tty, socket: rw
    holders: list[list[int]] = field(default_factory=list)  # [pid, fd] pairs inside the tree
    shared: bool = False  # others have the same end: input is passed on only on demand, output in runs (mig.channels.records)
    alone: bool = False  # pipe: nobody outside of the tree was seen to hold either end
    index: int = -1  # tty: N of /dev/pts/N
    termios: list[Any] = field(default_factory=list)  # tty: as termios.tcgetattr, control characters as ints or bytes
    winsize: bytes = b""  # tty: struct winsize
    type: int = 0  # socket: SOCK_STREAM, …
    ended: bool = False  # pipe, in a checkpoint: its writers are gone and all their data is saved
    x11: bool = False  # socket: to an X server, made at home (mig.cell.namespaces.mounts)
    capacity: int = 0  # pipe: its size in bytes (F_GETPIPE_SZ); 0 if unknown
    mirrored: bool = False  # input pipe of a guest with semaphores at home (mig.channels.mirror)
    two_way: bool = False  # pipe: the write end of one that the tree reads too; where both are one pipe, its key is the twin_key
    paged: bool = False  # output pipe: its reader is a pager, such as less
    is_log: bool = False  # socket: to the system log (mig.channels.logs)

    @property
    def is_service(self) -> bool:
        """Whether it is a connection to a service whose state no restart can roll back."""
        return self.kind == "socket" and not self.is_log

    @property
    def carries_results(self) -> bool:
        """Whether it is an output pipe other than standard error.  Programs read those; people read terminals and standard error."""
        return self.kind == "pipe" and self.dir == "w" and any(fd != 2 for _, fd in self.holders)


def twin_key(key: str) -> str:
    """Convert between the key of a pipe and the key of its write end, which is a pipe of its own in a cell on a host."""
    return f"pipe:[{int(key[len('pipe:[') : -1]) ^ 1 << 31}]"


FIRST_REMOTE_ID = 1 << 16
"""The first :class:`External` id of service connections that a guest opens while it is on a host."""


@record()
class SharedFile(Mapped):
    """A regular file whose open file description the tree shares with a process that stays (``{ job; echo; } > out``)."""

    pid: int
    fd: int
    dev: int
    ino: int
    flags: int
    pos: int


EventMap = dict[str, Any]
"""An event as ``mosctl events --json`` prints it: ``t`` (wall time), ``kind``, and the fields of that kind (pid, comm, home, from, to,
outcome, reason…).
"""


_From = TypedDict("_From", {"from": str}, total=False)


class MoveResult(_From, total=False):
    """The result of a move, as ``migrate --json`` prints it. The host reports some fields and the home agent adds the rest."""

    pause_ms: float
    steps: dict[str, float]  # milliseconds of each
    bytes: int  # sent
    rounds: int  # of pre-copy
    mode: str  # the memory transfer mode
    mode_why: str  # why no faster mode was used
    renumbered: bool  # the device number (st_dev) of the process's files has changed
    cpu_ms: int  # CPU time of the helpers at both ends
    pid: int
    to: str
    total_ms: float
    was: str  # "stored" if the guest was on disk until this move


class SaveResult(TypedDict, total=False):
    """A checkpoint, as ``migrate --checkpoint --json`` prints it."""

    pid: int
    checkpoint: str  # its name for mosctl recover
    where: str  # the node on which the process ran
    pause_ms: float
    total_ms: float
    bytes: int
    sent: int  # bytes transferred; home already had the rest


class HeldLock(TypedDict):
    """A lock that a guest holds on a file at home, as the file server reports it."""

    kind: str  # flock | posix | ofd
    type: str  # read | write
    dev: int
    ino: int
    start: int
    len: int  # 0: to the end, however long the file gets
    owner: int  # fcntl: as the host's kernel numbers owners
    fh: int  # the file server's number of the open file
    pid: int  # that asked for it, as the keeper numbers it
    mount: str
    shown: NotRequired[int]  # the inode's number on the guest's host; missing: an older home has one for both
    at: NotRequired[list[int]]  # pid and descriptor of the open file that holds it at home; missing: an older home released it
    thread: NotRequired[list[int]]  # the socket and ID of that process's thread that owns it; missing: the open file owns it


@record()
class Rights(Mapped):
    """The privileges of a process tree that an ordinary user could not have granted."""

    caps: int = 0  # capabilities in any of their sets, by number: a mask
    nice: int = 0  # the lowest nice value, if below 0
    oom_score_adj: int = 0  # likewise
    policies: list[int] = field(default_factory=list)  # classes of real-time scheduling


@record()
class Sandbox(Mapped):
    """The chroot, mount namespace and user namespace that all processes of a tree share (:mod:`mig.sandbox`).

    With the defaults it only says that a process has a root directory of its own inside home's tree, which CRIU restores.
    """

    CHROOT, NAMESPACE = "chroot", "namespace"

    view: str = ""  # why it sees other files than home's: CHROOT, NAMESPACE, or "" if it does not
    root: str = ""  # its root directory, as /proc shows it at home
    mounts: str = ""  # of a chroot: the mount points in it
    proc: str = ""  # rw | ro: how /proc is mounted in the view; "": not at all
    devices: list[str] = field(default_factory=list)  # the standard devices that it can open in the view
    has_users: bool = False  # it has a user namespace
    uid: int = -1  # of its user in that namespace; -1: not mapped
    gid: int = -1
    may_set_groups: bool = False  # /proc/PID/setgroups is "allow"


@record()
class ProcessFacts(Mapped):
    """Everything that a destination must know about a process tree to prepare its cell, and every obstacle to the move.

    ``tree`` lists the PIDs that move together, the root first. ``reasons`` is empty if the tree can move.
    """

    pid: int
    start: int
    boot: str
    comm: str
    uid: int
    gid: int
    ppid: int
    pgid: int
    sid: int
    tty_nr: int  # 0: no controlling terminal
    tpgid: int
    tree: list[int]
    tids: list[int]  # every thread of the tree
    uids: list[int] = field(default_factory=list)  # every uid in the tree
    gids: list[int] = field(default_factory=list)  # every gid in the tree, supplementary ones too
    groups: list[int] | None = None  # supplementary ones, if all processes have the same user and groups, not root's
    rights: Rights = field(default_factory=Rights)
    hostname: str = ""
    domainname: str = ""  # of NIS; "": an older version does not tell
    rss: int = 0  # bytes, private and shared memory of the tree
    cpu_s: float = 0.0
    age_s: float = 0.0
    externals: list[External] = field(default_factory=list)
    shared_files: list[SharedFile] = field(default_factory=list)
    connected: bool = False  # it has sockets of TCP or UDP
    loopback6: bool = False  # one of them at ::1
    is_in_proc: bool = False  # it has /proc open, or works there
    reasons: list[str] = field(default_factory=list)
    device: int = 0  # st_dev of its files in a cell that mounts home's; 0: it has home's own, or an older version does not tell
    compares: list[str] = field(default_factory=list)  # reasons against a move that changes that number
    passing: bool = False  # some reasons are transient: a retry may find none
    privileges: list[str] = field(default_factory=list)  # what a host refuses unless it takes root's processes
    uses: str = ""  # the CPU features that it may use (mig.cpu.features); "": an older version
    terminals: int = -1  # pseudo-terminals that the tree has open or serves, hung up ones too; -1: an older version does not count them
    semaphores: list[str] = field(default_factory=list)  # keys of those that it shares with processes at home (mig.semaphores)
    sandbox: Sandbox | None = None
    may_signal: list[int] | None = None  # those of ppid, pgid and sid that it may signal at home; None: not known
    stack_limit: int | None = 0  # the highest soft RLIMIT_STACK in the tree; None: unlimited; 0: an older version

    @property
    def has_view(self) -> bool:
        """Whether the tree sees other files than home's."""
        return self.sandbox is not None and bool(self.sandbox.view)

    @classmethod
    def from_map(cls, m: dict[str, Any]) -> Self:
        """Build the facts from a map, including the nested records."""
        f = super().from_map(m)
        f.rights = f.rights if isinstance(f.rights, Rights) else Rights.from_map(f.rights)
        f.externals = [e if isinstance(e, External) else External.from_map(e) for e in f.externals]
        f.shared_files = [e if isinstance(e, SharedFile) else SharedFile.from_map(e) for e in f.shared_files]
        f.sandbox = Sandbox.from_map(f.sandbox) if isinstance(f.sandbox, dict) else f.sandbox
        return f


@record()
class GuestState(Mapped):
    """A row of ``mosps``: one guest, seen from its home agent or from its keeper."""

    role: str  # agent (at home) | keeper (on the host) | job (runs at home, never moved)
    pid: int  # pid at home
    home: str
    where: str
    # running | moving | stopped | frozen | stored (on home's disk) | in-doubt | settling | unreachable;
    # on a host that it has left: holding (its memory)
    state: str
    nmigs: int = 0
    locked: bool = False
    cantmove: list[str] = field(default_factory=list)
    cpu_s: float = 0.0
    rss: int = 0
    uid: int = 0
    comm: str = ""
    start: int = 0
    since: float = 0.0  # wall time at which it came to where it is
    hold_until: float = 0.0  # keeper: wall time until which no balancer moves it, because somebody put it there by hand
    is_checkpointed: bool = False  # keeper: it has checkpoints, so it cannot be split
    is_saving: bool = False  # keeper: it takes a checkpoint now
    confined_to: int = 0  # keeper: some of its processes use only so many of the lowest CPUs; 0: none
    host_pid: int = 0  # keeper: the guest's pid as this node sees it
    helper: int = 0  # pid of the agent or keeper
    arriving: int = 0  # bytes of its memory that have not reached it yet
    waiting_for: str = ""  # the node that should send them and is silent
    waiting_s: float = 0.0  # for how many seconds
    holder: int = 0  # agent: pid of the process at home that holds them
    uses: str = ""  # the CPU features that it may use, as in ProcessFacts
    ports: list[str] = field(default_factory=list)  # agent: ports on which home accepts connections for it while it is away ("tcp 8080")
    stands: str = ""  # why it is stalled until a node returns or somebody acts, and what to do; its state stays `running`
    survivors: list[int] = field(default_factory=list)  # agent: after its root has exited, the top process of each remaining tree
    children: list[tuple[int, str]] = field(default_factory=list)  # agent: PID at home and name of each child deputy

    @property
    def is_transferring(self) -> bool:
        """Whether its helpers work on a move or checkpoint."""
        return self.state == "moving" or self.is_saving or self.arriving > 0
