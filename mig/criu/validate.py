"""Validate untrusted images at the destination before CRIU, which runs as root, reads them.

A compromised source can send any image, and CRIU would restore a root shell from it. The images must match what was admitted
(:class:`Agreement`): users, groups and PIDs. They may not grant a capability, a scheduling class or a kernel object of this node, make
CRIU open a file that is not home's, or set up a namespace, mount or plugin.

Unknown entries are refused, so a newer CRIU with new image types requires a review of this file.
"""

from __future__ import annotations

import os
import re
import socket
import stat
import struct
from collections.abc import Iterable
from dataclasses import field
from functools import cache
from pathlib import Path
from typing import Any

from mig import kernel_files
from mig.criu import images, layout, orphans, warmup
from mig.criu.sandbox_images import GIVEN
from mig.inspect import rights
from mig.model import ProcessFacts, Rights
from mig.network.options import MOST_PRIORITY
from mig.records import record

MAX_ENTRIES = 1 << 20
_KINDS = re.compile(
    r"(core|mm|fs|ids|fdinfo|pagemap|pagemap-shmem|pages|itimers|posix-timers|rlimit|signal-s|signal-p|sigacts|creds|seccomp|timens)-\d+"
    r"|ghost-file-[0-9a-f]+"
    r"|files|pstree|inventory|stats-dump|seccomp|tty-info|tty-data|pipes-data|fifo-data|filelocks|remap-fpath|memfd|cgroup|sk-queues"
    r"|tcp-stream-[0-9a-f]+|inetsk|reg-files|eventfd|eventpoll|eventpoll-tfd|signalfd|timerfd|pipes|fifo|unixsk|tty|pidfd|fs|ids"
    r"|orphans"
)
"""The names of the images, without ``.img``, that a movable tree can have."""
_PARSED = "core fdinfo mm pstree inventory tty ghost_file memfd pagemap remap_file_path sk_packet pipe_data"
_FILES = frozenset({"REG", "PIPE", "FIFO", "UNIXSK", "EVENTFD", "EVENTPOLL", "SIGNALFD", "TIMERFD", "TTY", "MEMFD", "PIDFD", "INETSK"})
"""The allowed kinds of open files. All others belong to a node's kernel or network."""
_INET = {(int(socket.SOCK_STREAM), int(socket.IPPROTO_TCP)), (int(socket.SOCK_DGRAM), int(socket.IPPROTO_UDP))}
_DEVICES = frozenset({"/dev/null", "/dev/zero", "/dev/full", "/dev/random", "/dev/urandom", "/dev/tty", "/dev/ptmx", "/dev/pts/ptmx"})
_DIRECTORIES = frozenset({"/dev", "/dev/pts", "/dev/shm", "/proc"})
_DEAD = (2, 6)
"""CRIU's task states for zombies, which exit again as soon as they are restored."""
_CLASSES = {0: "SCHED_OTHER", 3: "SCHED_BATCH", 5: "SCHED_IDLE"}
_SET_ID = stat.S_ISUID | stat.S_ISGID
_AT_OPEN = os.O_CREAT | os.O_EXCL | os.O_TRUNC
"""Open flags that the kernel clears after open(2), so that no honestly dumped file has them."""


@record(frozen=True)
class Agreement:
    """The users, groups and PIDs with which a move was admitted.

    ``root_allowed`` means that this node accepts root's processes, and therefore any user and privilege.
    """

    uids: frozenset[int]
    gids: frozenset[int]
    pids: frozenset[int]
    root_allowed: bool = False
    rights: Rights = field(default_factory=Rights)
    """The privileges that the guest may have. At home, these are the ones it had when it left."""
    withheld: frozenset[int] = frozenset()
    """The guest's supplementary groups that it does not get on this node (:mod:`mig.criu.credentials`)."""
    has_users: bool = False
    """Whether the guest is restored into a user namespace, where its capabilities grant nothing on this node."""

    @classmethod
    def of(cls, facts: ProcessFacts, *, root_allowed: bool) -> Agreement:
        """Build the agreement from the facts of an admitted request."""
        return cls(
            frozenset({facts.uid, *facts.uids}), frozenset({facts.gid, *facts.gids}), frozenset({facts.pid, *facts.tree, *facts.tids}),
            root_allowed, has_users=facts.sandbox is not None and facts.sandbox.has_users,
        )  # fmt: skip


def warm_up() -> None:
    """Import what :func:`objections` and CRIU's RPC need, so that no import happens during the pause. Raises ``ImportError``."""
    layout.rpc()
    for name in _PARSED.split():
        layout.image(name)
    warmup.made()


def objections(img_dir: str | os.PathLike[str], agreed: Agreement) -> list[str]:
    """Return every way in which the images in ``img_dir`` violate the agreement; empty if CRIU may read them. Bad images never raise."""
    try:
        return _Validator(Path(img_dir), agreed).all()
    except Exception as e:  # protobuf, struct, Unicode, a missing image: whatever it is, these images are not read by CRIU
        return [f"the images cannot be read: {type(e).__name__}: {e}"]


class _Validator:
    def __init__(self, img: Path, agreed: Agreement) -> None:
        self.img, self.agreed, self.found = img, agreed, list[str]()

    def all(self) -> list[str]:
        names = sorted([name[:-4] for name in os.listdir(self.img) if name.endswith(".img")])
        self.found += [f"an image {n!r}, which no guest has" for n in names if not _KINDS.fullmatch(n)]
        pids = self._tree()
        if strangers := orphans.read(str(self.img)) - pids:
            self._reject(f"an orphan {min(strangers)} that is not among its processes")
        root_ids = self._inventory()
        exes: set[int] = set()
        for n in names:
            kind = n.rpartition("-")[0]
            if kind == "core":
                self._core(n, root_ids)
            elif kind == "ids":
                self._same_namespaces(n, self._one(n, "core", "task_kobj_ids_entry"), root_ids)
            elif kind == "mm":
                exes.add(self._one(n, "mm", "mm_entry").exe_file_id)
            elif kind == "ghost-file":
                self._ghost(n)
        self._files(exes, pids)
        self._terminals(names)
        self._memfds(names)
        return self.found

    # -- reading ---------------------------------------------------------------------------------------------------------------

    def _entries(self, name: str, module: str, message: str) -> list[Any]:
        _, entries = images.read_entries(f"{self.img}/{name}.img", getattr(layout.image(module), message))
        if len(entries) > MAX_ENTRIES:
            raise ValueError(f"{name}: {len(entries)} entries")
        return entries

    def _one(self, name: str, module: str, message: str) -> Any:
        (entry,) = self._entries(name, module, message)
        return entry

    def _reject(self, what: str) -> None:
        if what not in self.found:
            self.found.append(what)

    # -- checks ----------------------------------------------------------------------------------------------------------------

    def _tree(self) -> set[int]:
        pids = set()
        for e in self._entries("pstree", "pstree", "pstree_entry"):
            pids |= {e.pid, *e.threads}
            if e.pid and not os.path.exists(f"{self.img}/core-{e.pid}.img"):
                self._reject(f"process {e.pid} without an image")
        if not pids:
            self._reject("no process")
        return pids

    def _inventory(self) -> Any:
        e = self._one("inventory", "inventory", "inventory_entry")
        if e.HasField("plugins_entry") and e.plugins_entry.plugins:
            self._reject("plugins of CRIU")
        return e.root_ids

    def _same_namespaces(self, name: str, ids: Any, root_ids: Any) -> None:
        for field_ in _of_namespaces(ids.DESCRIPTOR):
            if getattr(ids, field_) != getattr(root_ids, field_) and ids.HasField(field_):
                self._reject(f"{name}: a {field_.removesuffix('_ns_id')} namespace of its own")

    def _core(self, name: str, root_ids: Any) -> None:
        core = self._one(name, "core", "core_entry")
        if core.HasField("ids"):
            self._same_namespaces(name, core.ids, root_ids)
        if self.agreed.root_allowed:
            return
        thread = core.thread_core
        if not core.HasField("thread_core") or not thread.HasField("creds"):
            if not core.HasField("tc") or core.tc.task_state not in _DEAD:  # a zombie has none
                self._reject(f"{name}: no credentials")
            return
        c = thread.creds
        self._ids(name, "user", (c.uid, c.euid, c.suid, c.fsuid), self.agreed.uids)
        self._ids(name, "group", (c.gid, c.egid, c.sgid, c.fsgid), self.agreed.gids - self.agreed.withheld)
        self._ids(name, "group", c.groups, self.agreed.gids)
        # the bounding set grants nothing by itself: the cell's files are mounted nosuid
        may = self.agreed.rights
        for which in ("cap_inh", "cap_prm", "cap_eff", "cap_amb"):
            mask = sum(word << 32 * i for i, word in enumerate(getattr(c, which)))
            if mask & ~(may.caps | rights.HARMLESS) and not self.agreed.has_users:
                self._reject(f"{name}: {rights.names(mask)} ({which})")
        if thread.sched_policy & ~os.SCHED_RESET_ON_FORK not in (*_CLASSES, *may.policies):
            self._reject(f"{name}: scheduling class {thread.sched_policy}")
        if thread.sched_nice < may.nice:
            self._reject(f"{name}: nice value {thread.sched_nice}")
        if core.HasField("tc") and core.tc.oom_score_adj < may.oom_score_adj:
            self._reject(f"{name}: it would be spared when memory runs out (oom_score_adj {core.tc.oom_score_adj})")

    def _ids(self, name: str, what: str, ids: Iterable[int], allowed: frozenset[int]) -> None:
        for i in sorted(set(ids) - allowed):
            self._reject(f"{name}: {what} {i}, which was not announced")

    def _files(self, exes: set[int], pids: set[int]) -> None:
        kinds = {v: k for k, v in layout.image("fdinfo").fd_types.items()}
        entries = self._entries("files", "fdinfo", "file_entry")
        if exes - {e.reg.id for e in entries if kinds.get(e.type) == "REG"}:
            self._reject("a program that is not among its files")
        for e in entries:
            kind = kinds.get(e.type, str(e.type))
            if kind not in _FILES:
                self._reject(f"an open file of kind {kind}")
            elif kind == "REG":
                name = images.name_of(e.reg.name)
                if e.reg.flags & _AT_OPEN:
                    self._reject(f"{name}: to be made or emptied when it is opened")
                if why := foreign(name, e.reg.flags, pids):
                    self._reject(f"{name}: {why}")
                if e.reg.id in exes and e.reg.mode & _SET_ID:
                    self._reject(f"it executes {name}, which is set-user-id or set-group-id")
            elif kind == "INETSK" and (why := self._unfit(e.isk)):
                self._reject(f"a network socket: {why}")
            elif kind == "UNIXSK" and e.usk.name.strip(b"\0") and (why := _misnamed(e.usk)):
                self._reject(f"a unix socket {e.usk.name!r}: {why}")
            for field_, message in e.ListFields():
                if _has_owner(field_):
                    self._owner(message.fown)

    def _unfit(self, isk: Any) -> str:
        """Return why CRIU, which as root could create any socket, must not create this one, or "" if it may."""
        if (isk.type, isk.proto) not in _INET:
            return "neither TCP nor UDP"
        if isk.ifname or isk.opts.so_bound_dev:
            return "bound to a network interface"
        marked = isk.opts.so_mark or isk.opts.so_priority > MOST_PRIORITY
        return "a mark or a priority that only root can give" if marked and not self.agreed.root_allowed else ""

    def _owner(self, fown: Any) -> None:
        """Check a descriptor's F_SETOWN credentials, which the kernel uses to authorize its signals."""
        if fown.pid and not self.agreed.root_allowed and not {fown.uid, fown.euid} <= self.agreed.uids:
            self._reject(f"signals of a descriptor in the name of user {fown.uid}")

    def _ghost(self, name: str) -> None:
        """Check a ghost file, which CRIU recreates as root with the mode given in the image."""
        with (self.img / f"{name}.img").open("rb") as f:
            data = f.read(1 << 16)  # the entry; the file's content follows
        (n,) = struct.unpack_from("<I", data, 8)
        e = layout.image("ghost_file").ghost_file_entry()
        e.ParseFromString(data[12 : 12 + n])
        if stat.S_IFMT(e.mode) not in (stat.S_IFREG, stat.S_IFDIR, stat.S_IFIFO):
            self._reject(f"{name}: a deleted file that is no plain file (mode {e.mode:o})")
        if e.mode & _SET_ID:
            self._reject(f"{name}: a deleted file that is set-user-id or set-group-id")

    def _terminals(self, names: list[str]) -> None:
        if "tty-info" in names:
            types = layout.image("tty").TtyType
            for e in self._entries("tty-info", "tty", "tty_info_entry"):
                # EXT_TTY: one that the restore gives (as /dev/tty); CRIU opens nothing for it
                if e.type not in (types.Value("PTY"), types.Value("CTTY"), types.Value("EXT_TTY")):
                    self._reject("a terminal that is not a pseudo terminal")

    def _memfds(self, names: list[str]) -> None:
        if "memfd" in names:
            for e in self._entries("memfd", "memfd", "memfd_inode_entry"):
                if e.mode & _SET_ID:
                    self._reject("a memory file that is set-user-id or set-group-id")


@cache
def _has_owner(field_: Any) -> bool:
    return field_.message_type is not None and "fown" in field_.message_type.fields_by_name


@cache
def _of_namespaces(ids: Any) -> list[str]:
    return [f.name for f in ids.fields if f.name.endswith("_ns_id")]


def _misnamed(usk: Any) -> str:
    """Return why CRIU must not unlink this Unix socket's path and bind to it, or "" if it may."""
    raw = usk.name.removesuffix(b"\0")
    if b"\0" in raw:
        return "a name of this node's network"
    if usk.HasField("file_perms") and usk.file_perms.mode & _SET_ID:
        return "set-user-id or set-group-id"
    name = _plain(os.path.join(images.name_of(usk.name_dir) or "/", os.fsdecode(raw)))
    top = name.split("/")[1:2]
    return "a name of this node" if top in (["proc"], ["dev"]) and not name.startswith("/dev/shm/") else foreign(name, 0, set())


def _plain(name: str) -> str:
    """Remove empty and ``.`` components from a path: ``//proc/./x`` becomes ``/proc/x``."""
    return "/" * name.startswith("/") + "/".join(part for part in name.split("/") if part not in ("", "."))


def foreign(name: str, flags: int, pids: set[int]) -> str:
    """Return why a path refers to something of this node instead of to home's files, or "" if it does not.

    On a host only /dev, /proc and /.cell are local (:mod:`mig.cell.namespaces.mounts`). A symlink among home's files can lead into /proc
    without being detected here, which is why the cell's /proc masks what is dangerous to open as root.
    """
    name = _plain(name)
    parts = name.split("/")
    if not name.startswith("/") or ".." in parts or "\0" in name:
        return "not an absolute path"
    top = parts[1]
    if top == ".cell" or name.startswith("/run/criu.kdat"):
        return "a file of the cell itself"
    if name in _DIRECTORIES:
        return ""
    if top == "dev":
        inside = len(parts) >= 4 and (parts[2] == "shm" or (parts[2] == "pts" and parts[3].isdigit()))
        return "" if name in _DEVICES or name == GIVEN or inside else "a device of this node"
    if top == "proc" and not kernel_files.can_reopen(name, flags, pids) and name not in (f"/proc/{p}/{kernel_files.MEMORY}" for p in pids):
        return "a file of this node's kernel"
    return ""
