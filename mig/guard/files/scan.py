"""Scan the directories that a job uses at home, while the job keeps running.

:mod:`mig.guard.files.tree_at_mark` turns the result into the tree as of a checkpoint mark.
"""

from __future__ import annotations

import contextlib
import errno
import heapq
import os
import stat
from collections import deque
from collections.abc import Iterable, Sequence, Set
from dataclasses import dataclass, field

from mig.guard.files.table import Key
from mig.homefs.undo.rollback.rights import ROOT, User, acting_as
from mig.kernel import mount_api, openers, syscalls
from mig.os_errors import shortage, suppress_unless_shortage

PARTS = (b".py", b".pyc", b".so", b".pl", b".pm", b".rb", b".jar", b".jl", b".lua", b".tcl")
"""Suffixes of modules and libraries.  A program that has loaded one is likely to load more from the same directory or below."""
BESIDE = {True: 8_000, False: 1_000}
"""Maximum names to scan in directories that the job has not used: below directories of modules (True), and below others (False).

Each name costs 30 us of CPU time at every checkpoint.
"""
SMALL = 1 << 20
"""Maximum size of a file that is replicated before its first use, if it lies among modules or below the job's working directory."""
MOST_NAMES = 1_000_000
_QUICK = 100
"""Attempts to open a directory that is being renamed; each takes microseconds."""
_PROC = 0x9FA0
_MADE_UP = {0x62656572, 0x63677270, 0x27E0EB, 0x64626720, 0x74726163, 0x73636673}
"""Magic numbers of sysfs, cgroups and other file systems whose files are generated on read and have no meaningful size."""
_MADE_UP_MOST = 1 << 16


@dataclass(slots=True)
class Fact:
    """The attributes of one file as the scan found them."""

    st: os.stat_result
    path: bytes
    target: bytes = b""
    xattrs: dict[bytes, bytes] = field(default_factory=dict)
    text: bytes | None = None
    """The contents of a generated file, such as one in sysfs."""


@dataclass
class ScanResult:
    """The result of a scan."""

    root: Key
    names: dict[Key, dict[bytes, Key]] = field(default_factory=dict)
    """The entries of each scanned directory."""
    facts: dict[Key, Fact] = field(default_factory=dict)
    named: dict[Key, list[tuple[Key, bytes]]] = field(default_factory=dict)
    """For each file, the directories and names under which it was found."""
    parts: list[Key] = field(default_factory=list)
    """Files that the job may want soon."""
    aliases: set[tuple[Key, bytes]] = field(default_factory=set)
    """The directories and names that lead to a used directory on a mount on which the job has not used it."""


class TooMany(Exception):
    """The scan has found more than :data:`MOST_NAMES` names."""


class Scanner:
    """A scanner of the tree below ``root``.  Needs root's privileges.  Methods raise :class:`TooMany`."""

    def __init__(self, root: str, used: Set[Key], near: Set[Key] = frozenset(), user: User = ROOT) -> None:
        """``used``: what the job has accessed.  ``near``: directories whose files it may need soon.  ``user``: the job's user."""
        top = os.fsencode(os.path.realpath(root))
        fact = stat_file(top)
        self.seen = ScanResult((fact.st.st_dev, fact.st.st_ino))
        self.seen.facts[self.seen.root] = fact
        self.used, self._near, self.user = used, near, user
        self.mounts: dict[Key, dict[int, bytes]] = {}
        """The mounts on which the job uses each directory, where known (:func:`mig.homefs.access_log.used_mounts`)."""
        self._below: dict[Key | None, deque[Key]] = {}
        """The unused subdirectories of each used directory that holds modules; under None, those of all others."""

    def scan(self, directories: Iterable[tuple[Key, bytes]]) -> None:
        """Scan ``directories`` (key, current path) and, recursively, their used subdirectories."""
        waiting = deque(directories)
        while waiting:
            key, path = waiting.popleft()
            if (names := self._list(key, path)) is not None:
                is_public = self.seen.facts[key].st.st_mode & stat.S_ISVTX if key in self.seen.facts else False  # such as /tmp
                is_part = key in self._near or (not is_public and any(name.endswith(PARTS) for name in names))
                waiting.extend(
                    (its, self.seen.facts[its].path) for its in self._directories(key, names, is_part=is_part) if its in self.used
                )

    def find(self, directory: Key, paths: Sequence[bytes]) -> None:
        """Scan a used directory that may be renamed back and forth between ``paths``."""
        for _ in range(_QUICK):
            self.scan((directory, path) for path in paths)
            if directory in self.seen.names or not paths:
                return

    def scan_unused(self) -> None:
        """Scan directories that the job has not used, up to :data:`BESIDE`: first those below modules, then the others.

        Each directory of modules gets an equal share, so that all of /usr/lib does not crowd out an interpreter's standard library.
        """
        for parts, most in BESIDE.items():
            end = len(self.seen.facts) + most
            shares = [(0, n, waiting) for n, (above, waiting) in enumerate(self._below.items()) if (above is not None) == parts and waiting]
            while shares and (before := len(self.seen.facts)) < end:
                spent, n, waiting = heapq.heappop(shares)
                key = waiting.popleft()
                if (names := self._list(key, self.seen.facts[key].path)) is not None:
                    waiting.extend(self._directories(key, names, is_part=parts))
                if waiting:
                    heapq.heappush(shares, (spent + len(self.seen.facts) - before, n, waiting))

    def _directories(self, above: Key, names: dict[bytes, Key], *, is_part: bool) -> list[Key]:
        out, seen = [], self.seen
        for key in (key for name, key in names.items() if (above, name) not in seen.aliases):
            st = seen.facts[key].st
            if stat.S_ISDIR(st.st_mode):
                out.append(key)
                if above in self.used and key not in self.used and key[0] == above[0] and not seen.facts[above].st.st_mode & stat.S_ISVTX:
                    self._below.setdefault(above if is_part else None, deque()).append(key)
            elif is_part and stat.S_ISREG(st.st_mode) and 0 < st.st_size <= SMALL:
                seen.parts.append(key)
        return out

    def _list(self, key: Key, path: bytes) -> dict[bytes, Key] | None:
        """Read and record a directory's entries.  Returns None if it is already scanned or no longer at ``path``."""
        seen = self.seen
        if key in seen.names:
            return None
        try:
            try:
                names = self._read(key, path, os.O_NOATIME)
            except PermissionError:  # root is nobody on NFS with root_squash
                with acting_as(self.user):
                    names = self._read(key, path, 0)
        except OSError as e:
            if shortage(e):
                raise
            return None
        if names is None:
            return None
        seen.names[key] = names
        for name, its in names.items():
            if (key, name) not in seen.aliases:
                seen.named.setdefault(its, []).append((key, name))
        if len(seen.facts) > MOST_NAMES:
            raise TooMany
        return names

    def _read(self, key: Key, path: bytes, flags: int) -> dict[bytes, Key] | None:
        fd = syscalls.open_directly(path, flags | os.O_RDONLY | os.O_DIRECTORY | os.O_CLOEXEC)
        try:
            st = os.fstat(fd)
            return self._names(key, fd, path) if (st.st_dev, st.st_ino) == key else None
        finally:
            os.close(fd)

    def _names(self, directory: Key, fd: int, above: bytes) -> dict[bytes, Key]:
        kind, out = openers.filesystem(fd), dict[bytes, Key]()
        if kind == _PROC:
            return out  # each node has its own
        syscalls.access(f"/proc/self/fd/{fd}", os.X_OK)
        with os.scandir(fd) as entries:
            listed = [(os.fsencode(e.name), e.inode()) for e in entries]
        for name, inode in listed:
            path = above.rstrip(b"/") + b"/" + name
            try:
                fact = stat_file(name, fd, path)
            except FileNotFoundError:
                continue  # taken away just now
            except OSError as e:
                if e.errno not in (errno.EACCES, errno.ENOTCONN, errno.ESTALE, errno.EHOSTDOWN):
                    raise
                fact = _closed(path, (os.fstat(fd).st_dev, inode))
            key = fact.st.st_dev, fact.st.st_ino
            if kind in _MADE_UP and key in self.used and stat.S_ISREG(fact.st.st_mode):
                fact.text = _text(name, fd)
            if self._is_alias(key, fd, name):
                self.seen.aliases.add((directory, name))
                self.seen.facts.setdefault(key, fact)
            else:
                self.seen.facts[key] = fact
            out[name] = key
        return out

    def _is_alias(self, key: Key, directory: int, name: bytes) -> bool:
        if key in self.mounts:
            with contextlib.suppress(OSError):  # renamed just now
                mount, inode = mount_api.place(f"/proc/self/fd/{directory}/{os.fsdecode(name)}")
                return inode == key[1] and mount not in self.mounts[key]
        return False


def stat_file(name: bytes, directory: int | None = None, path: bytes = b"") -> Fact:
    """Return the attributes, symlink target and extended attributes of one file."""
    st = os.stat(name, dir_fd=directory, follow_symlinks=False)
    fact = Fact(st, path or name)
    if stat.S_ISLNK(st.st_mode):
        fact.target = os.readlink(name, dir_fd=directory)
    elif stat.S_ISREG(st.st_mode) or stat.S_ISDIR(st.st_mode):
        fact.xattrs = _xattrs(name if directory is None else b"/proc/self/fd/%d/%s" % (directory, name))
    return fact


def _closed(path: bytes, key: Key) -> Fact:
    """Return a placeholder for a mount point that cannot be examined: a user's FUSE mount (sshfs, rclone), or one whose server is gone.

    The guard gets a directory that nobody may enter, so that a job which tries gets an error.
    """
    times = {"st_atime_ns": 0, "st_mtime_ns": 0, "st_ctime_ns": 0, "st_rdev": 0}
    return Fact(os.stat_result((stat.S_IFDIR, key[1], key[0], 2, 0, 0, 0, 0, 0, 0), times), path)


def _xattrs(path: bytes) -> dict[bytes, bytes]:
    out = {}
    with suppress_unless_shortage():  # it has gone, or there are none here
        for name in os.listxattr(path, follow_symlinks=False):
            with suppress_unless_shortage():
                out[os.fsencode(name)] = os.getxattr(path, name, follow_symlinks=False)
    return out


def _text(name: bytes, directory: int) -> bytes | None:
    """Return the contents of a generated file, or None if it cannot be read."""
    try:
        fd = os.open(name, os.O_RDONLY | os.O_NOFOLLOW | os.O_NONBLOCK | os.O_CLOEXEC, dir_fd=directory)
    except OSError:
        return None
    try:
        return b"".join(iter(lambda: os.read(fd, _MADE_UP_MOST), b""))[:_MADE_UP_MOST]
    except OSError:
        return None
    finally:
        os.close(fd)
