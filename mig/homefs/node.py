"""One inode of home as a mount knows it, and the encoding of its entry and attributes for the host."""

from __future__ import annotations

import os
import stat
import time
from collections import Counter
from collections.abc import Callable
from dataclasses import dataclass, field
from operator import attrgetter

from mig.homefs import protocol as p
from mig.kernel.syscalls import FileIds
from mig.kernel.timestamps import settle_ns

S = 10**9
M = (1 << 64) - 1
"""Mask that encodes times before 1970 as the unsigned number that the kernel reads as negative."""


def pack_attr(number: int, st: os.stat_result, back_ns: int = 0, hidden: int = 0) -> bytes:
    """Pack ``st`` as struct fuse_attr, with the inode number ``number``, the mtime ``back_ns`` earlier and ``hidden`` fewer links."""
    a, m, c = st.st_atime_ns, st.st_mtime_ns - back_ns, st.st_ctime_ns
    return p.ATTR.pack(
        number, st.st_size, st.st_blocks, a // S & M, m // S & M, c // S & M, a % S, m % S, c % S,
        st.st_mode, st.st_nlink - hidden, st.st_uid, st.st_gid, st.st_rdev & 0xFFFFFFFF, st.st_blksize, 0,
    )  # fmt: skip


CTIME, MODSIZE = 1, 2
"""What a host's kernel drops of a file's cached attributes at a rename or unlink, and at a write.  MODSIZE includes the ctime."""
Version = tuple[int, int, int]
"""A file's mtime, ctime and size."""
_VERSION, _PASSABLE = ("st_mtime_ns", "st_ctime_ns", "st_size"), ("st_mode", "st_uid", "st_gid")

version: Callable[[os.stat_result], Version] = attrgetter(*_VERSION)
"""Return the attributes by which a change of the file is detected."""
passable: Callable[[os.stat_result], tuple[int, int, int]] = attrgetter(*_PASSABLE)
"""Return the attributes that decide who may search a directory."""
_state = attrgetter("st_dev", "st_ino", "st_nlink", *_VERSION, *_PASSABLE)


def is_device(mode: int) -> bool:
    """Return whether ``mode`` is that of a character or block device."""
    return stat.S_ISCHR(mode) or stat.S_ISBLK(mode)


def is_unchanged(before: os.stat_result, now: os.stat_result) -> bool:
    """Return whether two results of stat(2) show the same file in the same state."""
    return bool(_state(before) == _state(now))


def settled(v: Version) -> Version | None:
    """Return ``v`` if its ctime is old enough that any further change would alter it, else None."""
    return v if time.time_ns() - v[1] > settle_ns(v[1]) else None


@dataclass(slots=True, eq=False)
class Node:
    """One inode of home as one mount sees it.  The descriptor keeps the inode alive, so that its number is not given to another file."""

    id: int
    fd: int  # -1: closed to save descriptors, opened again by name when needed
    key: tuple[int, int]  # st_dev, st_ino
    number: int  # the inode's, as the host shows it
    parent: int
    name: bytes
    lookups: int = 1
    handles: int = 0  # open files: they pin the descriptor
    regular: bool = False
    has_links: bool = False  # the guest has found it under several names: mig.homefs.special.broken_links
    is_code: bool = False  # mig.homefs.special.code_files
    is_privileged: bool = False  # its last open was an exec that lost privileges: mig.homefs.special.privileged_programs
    has_getcpu: bool = False  # each open of it must reach the keeper: mig.homefs.special.getcpu_files
    socket: bool = False
    virtual: bool = False  # below /sys, or synthetic
    asked: int = 0  # counts GETATTR replies before reads while the file was shared
    version: Version | None = None  # at the last close: what the host's page cache stands for
    has_timestamps: bool = False  # its version also changes with a write through a mapping, unlike on a tmpfs
    opened: Version | None = None  # when it was opened last, unless the guest has changed it since
    is_racy: bool = False  # on a network file system: it was open while a change could leave its version as it was
    executed: Version | None = None  # on a network file system: the last one that had no writer at home when it was started
    sent_version: Version | None = None  # of the attributes sent last
    sent_ownership: tuple[int, int, int, int] = (0, 0, 0, 0)  # likewise, less the links that the guest has removed since
    dropped: int = 0  # CTIME or MODSIZE: which of those the host's kernel has dropped, because the guest has changed them
    is_overtaken: bool = False  # a reply has overtaken the event of a change, which must still revoke the relay's older attributes
    changed: float = 0.0  # monotonic: when the guest itself changed its attributes last
    host_size: int = 0  # a lower bound of its size in the host's kernel: mig.homefs.coherence.growth
    has_shrunk: bool = False  # its size in the host's kernel may be too large: mig.homefs.coherence.truncation
    read: bool = False  # the host has had some of its contents
    lacks_atime: bool = False  # the host may have read it since its last entry, upon which its kernel drops the atime
    bare_until: float = 0.0  # monotonic: until then, or until the file is opened, the host may not cache its attributes
    attrs_until: float = 0.0  # monotonic: until then the host may trust attributes that we granted; 0: it has none
    negative_until: float = 0.0  # monotonic: the end of a directory's lease, see mig.homefs.coherence.negative_entries
    leased: Version | None = None  # when that lease began
    used: int = 0
    birth: int = p.UNKNOWN_BIRTH  # until the host asks for birth times
    identity: bytes = b""  # since its descriptor was closed: what tells it from a later file with its inode number
    filesystem: int = 0  # its magic number
    is_remote: bool = False  # on a network or FUSE file system
    is_on_nfs: bool = False
    is_transient: bool = False  # its descriptor: mig.homefs.nfs
    user: FileIds | None = None  # for a server that squashes root: the credentials of its last open, or on NFS of a lookup while closed
    lent: bool = False  # only an ancestor of a file that the guest holds; not usable by itself
    parked: bool = False  # of an earlier guest: mig.homefs.parking
    mount: int = 0  # the ID of its descriptor's mount, once that was needed: mig.homefs.bind_mounts
    is_covered: bool = False  # likewise: a directory whose name has come to lead to another mount
    names: frozenset[tuple[int, bytes]] = frozenset()  # likewise: the entries of a file that the guest has found on several mounts
    links: tuple[tuple[int, bytes], ...] = ()  # likewise: its last few entries before the present one, on whichever mount
    has_read_only_name: bool = False  # likewise: one of those is read-only, unlike the descriptor's
    has_noexec_name: bool = False  # likewise: some of those are on a noexec mount, but not all
    stable: bool = False  # a directory, symbolic link or code file whose changes are reported: the host may cache it for longer
    has_stable_name: bool = False  # it is stable, or a regular file in such a directory: the host may cache its entry for longer
    is_below_top: bool = False  # of /usr or /opt: mig.homefs.coherence.installed
    is_environment: bool = False  # likewise: a package manager's directory, or one below it
    is_installed: bool = False  # likewise: its entry and attributes get the longest timeout
    installed_until: float = 0.0  # monotonic: the end of that timeout, for itself or for an entry in it
    passable: tuple[int, int, int] = (0, 0, 0)  # mode, owner and group at the time when its entries were sent

    def has_version(self, now: Version) -> bool:
        """Return whether ``now`` agrees with what the host still has of the version that it was sent."""
        sent = self.sent_version
        return self.dropped == MODSIZE or sent == now or (self.dropped == CTIME and sent is not None and sent[::2] == now[::2])


@dataclass(slots=True)
class CacheTimeouts:
    """The timeouts, in seconds, for which a host may cache directory entries and attributes."""

    entry_s: float = 1.0
    attr_s: float = 1.0
    stable_s: int = 3
    """The timeout of both for a stable node.  It must stay below the time for which home waits for an unresponsive host."""
    installed_s: int = 60
    """The timeout of both for installed software (:mod:`mig.homefs.coherence.installed`)."""
    hidden: Counter[tuple[int, int]] = field(default_factory=Counter)
    """For each file, the number of hard links that the undo log has added and the guest must not see."""

    @property
    def usual_s(self) -> float:
        """The longest timeout of anything but installed software."""
        return max(self.entry_s, self.attr_s, self.stable_s, p.MISSING_S)

    def of_entry(self, node: Node) -> float:
        """Return the timeout of an entry that leads to ``node``."""
        return self.installed_s if node.is_installed else self.stable_s if node.has_stable_name else self.entry_s

    def of_attributes(self, node: Node) -> float:
        """Return the timeout of the attributes of ``node``."""
        return self.installed_s if node.is_installed else self.stable_s if node.stable else self.attr_s

    def entry(self, node: Node, st: os.stat_result, *, name_s: float, keep: bool) -> bytes:
        """Pack struct fuse_entry_out.  The host may cache the entry for ``name_s`` seconds, and with ``keep`` the attributes."""
        es, en = divmod(int(name_s * S), S)
        as_, an = divmod(int(self.of_attributes(node) * S), S) if keep else (0, 0)
        return p.ENTRY_OUT.pack(node.id, node.birth, es, as_, en, an) + pack_attr(node.number, st, hidden=self.hidden.get(node.key, 0))

    def attributes(self, node: Node, st: os.stat_result, *, keep: bool, back_ns: int = 0) -> bytes:
        """Pack struct fuse_attr_out.  ``keep`` lets the host cache it; ``back_ns`` is subtracted from the mtime."""
        timeout = divmod(int(self.of_attributes(node) * S), S) if keep else (0, 0)
        return p.ATTR_OUT.pack(*timeout, 0) + pack_attr(node.number, st, back_ns, self.hidden.get(node.key, 0))
