"""Plain data that describes a process tree and the outside processes it shares with. ``facts`` collects it, and ``reasons`` judges it.

PIDs here are the guest's own, which are those at home. On a host they are read from NSpid.
"""

from __future__ import annotations

import os
import signal
from dataclasses import field
from functools import cached_property

from mig import name_service
from mig.kernel.tty_devices import DEV_PTMX
from mig.records import record

FileKey = tuple[tuple[int, int], int]
"""A file's identity as stat(2) shows it: (major, minor), inode."""


@record(frozen=True)
class Socket:
    """A socket behind a descriptor.  ``family`` and ``type`` as in socket(2); ``peer`` is the inode of a unix socket's other end."""

    family: int
    type: int
    ino: int
    where: str = ""  # addresses or the bound path, for the reader of a reason
    listening: bool = False
    bound: bool = False  # unix: has a name that others can connect or send to
    peer: int = 0
    protocol: int = 0  # as in socket(2)
    device: str = ""  # IP: the network interface that it is bound to
    extra: str = ""  # kernel state that no move carries
    stalled: bool = False  # TCP: it listens, and its program does not accept a connection that waits
    alias: str = ""  # unix, connected to ``where``: an abstract name of its own, as systemd's library gives one to its clients
    is_spent: bool = False  # unix stream: its peer has closed and nothing is unread, so it has no state to share


@record(frozen=True)
class OpenFile:
    """One descriptor of one process, from /proc/PID/fd and fdinfo; ``mode`` 0 means that it was not looked at (pipes, anonymous inodes)."""

    fd: int
    target: str  # as readlink /proc/PID/fd/N
    flags: int = 0  # open(2) flags
    pos: int = 0
    mnt_id: int = 0
    mode: int = 0  # st_mode
    dev: int = 0
    ino: int = 0
    rdev: int = 0
    nlink: int = 1
    disk: int = 0  # bytes that the file takes on disk
    tty_index: int = -1  # pty masters: N of their /dev/pts/N
    terminal: int = 0  # terminals: the device, also behind /dev/tty and a master; 0: it was hung up
    watched_pid: int = 0  # pidfds: the process that it stands for, -1 when that is gone
    semaphore: bool = False  # eventfds: EFD_SEMAPHORE
    socket: Socket | None = None
    lease: bool = False  # it has a lease on the file (F_SETLEASE)
    locked: bool = False  # a directory of home's that it has locked (flock)
    ring: bool = False  # an io_uring that can be moved
    own_memory: bool = False  # /proc/PID/mem: it shows the memory that its holder has now
    filesystem: int = 0  # f_type as in statfs(2), looked up where the name tells no directory

    @property
    def is_name_cache(self) -> bool:
        """Whether it is a client's descriptor of a name service's cache, which the dump removes (:mod:`mig.criu.name_caches`)."""
        return self.flags & os.O_ACCMODE == os.O_RDONLY and not self.pos and name_service.is_cache(self.target)

    @property
    def place(self) -> FileKey:
        """The device and inode of the open file."""
        return (os.major(self.dev), os.minor(self.dev)), self.ino


@record(frozen=True)
class Mapping:
    """A mapping that matters for a move: one that is shared, or of a device, an anonymous inode or a deleted file."""

    path: str
    shared: bool
    writable: bool
    dev: tuple[int, int]  # major, minor
    ino: int
    disk: int = 0  # deleted files: bytes on disk, else 0
    sealed: bool = False  # memory with a descriptor: nobody may write into it any more
    set_id: bool = False  # deleted files: set-user-ID or set-group-ID
    semaphore: bool = False  # a POSIX semaphore that sem_open(3) has mapped


@record(frozen=True)
class Member:
    """One process of the tree."""

    pid: int
    comm: str
    ppid: int = 0  # the root of a guest has it in our namespace; an orphan of a guest has 0
    pgid: int = 0
    sid: int = 0
    state: str = "S"
    tty_nr: int = 0
    threads: int = 1
    tracer: int = 0
    kernel_thread: bool = False
    hidden: bool = False  # we may not look into it: what follows is unknown
    bits: int = 64
    address_space: int = 0  # bytes that it has mapped or reserved
    role: str = ""  # one of our own processes: omdiscd, agent, keeper, criu, moslab, deputy
    shut_in: str = ""  # its sandbox: "Landlock", or "seccomp" if the filter would kill a deputy
    shares_directory_with: str = ""  # "comm (pid)" of its parent, if what one does by chdir(2) moves both (CLONE_FS)
    lone_thread: int = 0  # a thread with a working directory or descriptor table of its own (unshare(2))
    exit_signal: int = signal.SIGCHLD  # what its parent gets when it exits
    borrows_memory_of: str = ""  # "comm (pid)" of the process whose address space it shares (vfork)
    exe: str = ""
    exe_ghost: int = 0  # bytes on disk of a deleted executable
    exe_set_id: bool = False  # its executable is set-user-ID or set-group-ID
    cwd: str = "/"  # as readlink /proc/PID/cwd
    cwd_set_id: bool = False  # it is deleted and set-group-ID
    files: tuple[OpenFile, ...] = ()
    mappings: tuple[Mapping, ...] = ()
    fake_root: str = ""  # "fakeroot" or "pseudo", if it preloads that library
    lacks_vdso: bool = False  # it has unmapped the vDSO's code, but not its data


@record(frozen=True)
class Holder:
    """A process outside of the tree that has something of the tree's open or mapped.  ``access``: r, w, rw, or empty where unknown."""

    pid: int
    comm: str
    fd: int = -1
    access: str = ""


@record(frozen=True)
class TreeSnapshot:
    """A snapshot of a tree (root first) and of the outside processes that share something with it.

    * ``held`` maps a descriptor's target (``pipe:[7]``, ``/a/fifo``, ``socket:[9]``) to its outside holders.
    * ``same`` maps a member's (pid, fd) to the outside holders of the same open file description.
    * ``mapped`` maps the (device, inode) of a shared mapping to outside processes that map it too, or have it open if it is unlinked.
    * ``mounts`` has the mount IDs of the tree's mount namespace, or None if they are unknown.
    """

    members: tuple[Member, ...]
    held: dict[str, list[Holder]] = field(default_factory=dict)
    same: dict[tuple[int, int], list[Holder]] = field(default_factory=dict)
    mapped: dict[FileKey, list[Holder]] = field(default_factory=dict)
    mounts: frozenset[int] | None = None
    hugetlbfs: tuple[str, ...] = ()  # mount points
    guest: bool = False
    own_sockets: bool = False  # its named unix sockets are for its own processes alone
    by_hand: bool = False  # its user has ordered this very move
    homes_network: bool = True  # guests: whether their sockets are in home's network, not their host's
    asker: int = 0  # pid of the process that asks for the move, 0 where it does not matter
    known_pipes: dict[str, int] = field(default_factory=dict)  # guests: target of a proxied pipe -> external id
    sysv: dict[int, list[str]] = field(default_factory=dict)  # by member: System V objects that it has made or used
    orphans: frozenset[int] = frozenset()  # guests: the members that the cell's init has adopted
    semaphores: frozenset[FileKey] = frozenset()  # those that stay at home, because outside processes use them too

    @property
    def root(self) -> Member:
        """The process that was asked to move."""
        return self.members[0]

    @cached_property
    def targets(self) -> frozenset[str]:
        """The link targets of all descriptors in the tree."""
        return frozenset(f.target for m in self.members for f in m.files)

    @cached_property
    def pids(self) -> frozenset[int]:
        """Every pid of the tree."""
        return frozenset(m.pid for m in self.members)

    @cached_property
    def access(self) -> dict[str, set[int]]:
        """The access modes (O_RDONLY, O_WRONLY, O_RDWR) with which the tree has opened each link target."""
        found: dict[str, set[int]] = {}
        for m in self.members:
            for f in m.files:
                found.setdefault(f.target, set()).add(f.flags & os.O_ACCMODE)
        return found

    @cached_property
    def served_terminals(self) -> frozenset[int]:
        """N of each /dev/pts/N whose master the tree has."""
        return frozenset(f.tty_index for m in self.members for f in m.files if f.rdev == DEV_PTMX)

    @cached_property
    def attached(self) -> frozenset[int]:
        """The IDs of the System V shared memory segments that the tree has attached."""
        return frozenset(v.ino for m in self.members for v in m.mappings if v.path.startswith("/SYSV"))
