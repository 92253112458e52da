"""Compute what a job has changed in its tree at the guard, relative to home's files.

Files are identified by their inodes in the tree, so that home can repeat renames: only home has the contents of a blank.
"""

from __future__ import annotations

import os
import stat
from collections.abc import Iterator
from dataclasses import dataclass, field
from pathlib import Path
from typing import NamedTuple

import msgpack

from mig.checkpoints.files.marks import BLANK, FILLED, MORE, shown_as
from mig.errors import MigError
from mig.guard.files import attributes
from mig.guard.files.attributes import Attributes
from mig.guard.files.contents import digest
from mig.guard.files.scan import stat_file
from mig.guard.files.table import Entry, Table
from mig.kernel import libc, strictfs

_BLANK = BLANK.encode()


class FileInfo(NamedTuple):
    """A file or directory as the job has left it."""

    mode: int
    uid: int
    gid: int
    size: int
    atime: int
    mtime: int
    rdev: int
    target: bytes
    xattrs: dict[bytes, bytes]
    changed: bool
    """Whether the job has changed its attributes, entries or contents."""
    is_here: bool
    """Whether it is a regular file whose contents the guard has."""
    origin: bytes
    """Its path at home; empty if the job created it."""
    was: tuple[int, int, int]
    """Its mode, size and mtime at the checkpoint."""

    @property
    def attributes(self) -> Attributes:
        """Its mode, owner, group and extended attributes by name."""
        return attributes.of(self.mode, self.uid, self.gid, self.xattrs)


class Link(NamedTuple):
    """A name in a directory."""

    above: int
    name: bytes
    thing: int


@dataclass
class Changes:
    """The difference between a job's tree and the checkpoint from which it was laid out.

    ``things`` has every file that is mentioned.  ``gone`` lists removed entries, children first; ``new`` lists added entries, parents
    first.
    """

    things: dict[int, FileInfo] = field(default_factory=dict)
    gone: list[Link] = field(default_factory=list)
    new: list[Link] = field(default_factory=list)
    before: dict[int, Attributes] = field(default_factory=dict)
    """For each changed file of home, the old values of the attributes that the job has replaced.  An older version has not recorded or
    does not send them, and would not accept them in :meth:`pack`.
    """
    checksums: dict[int, bytes] = field(default_factory=dict)
    """Likewise the digest of each changed or deleted file's block digests at the checkpoint, if the guard has had its contents."""

    def pack(self) -> bytes:
        """Serialize the changes for the transfer."""
        return bytes(msgpack.packb((list(self.things.items()), self.gone, self.new)))

    @classmethod
    def unpack(cls, packed: bytes | bytearray) -> Changes:
        """Deserialize and validate the result of :meth:`pack`.  Raises :class:`MigError`."""
        try:
            things, gone, new = msgpack.unpackb(packed, use_list=False, strict_map_key=False)
            out = cls({int(n): FileInfo(*t) for n, t in things}, [Link(*a) for a in gone], [Link(*a) for a in new])
            for link in out.gone + out.new:
                if link.name in (b"", b".", b"..") or b"/" in link.name or not {link.above, link.thing} <= out.things.keys():
                    raise ValueError(f"{link.name!r} is not a valid file name")
        except (ValueError, TypeError, msgpack.UnpackException) as e:
            raise MigError(f"the received list of file changes is invalid: {e}") from e
        return out

    def pack_before(self) -> bytes:
        """Serialize :attr:`before` and :attr:`checksums` for the transfer."""
        return bytes(msgpack.packb([list(self.before.items()), list(self.checksums.items())]))

    def unpack_before(self, packed: bytes | bytearray) -> None:
        """Set :attr:`before` and :attr:`checksums` from the result of :meth:`pack_before`.  Raises :class:`MigError`."""
        try:
            before, checksums = msgpack.unpackb(packed)
            self.before, self.checksums = {int(number): dict(values) for number, values in before}, dict(checksums)
        except (ValueError, TypeError, msgpack.UnpackException) as e:
            raise MigError(f"the received list of attribute changes is invalid: {e}") from e


@dataclass
class Layout:
    """The record of a tree's creation: the time (ns since 1970), and the inode number of each table entry."""

    when: int
    inodes: list[int]
    births: dict[int, int] = field(default_factory=dict)
    """The birth time of each inode; 0: unknown.  An older version has recorded only those of the inodes that were added later."""
    ctimes: dict[int, int] = field(default_factory=dict)
    """The ctime of each inode at the creation; empty from an older version.  A comparison with ``when`` fails if the clock is set back."""

    def is_reused(self, inode: int, born: int) -> bool:
        """Return whether a file with this number and birth time is another than the one from home, which the job has deleted."""
        return self.births[inode] not in (0, born) if inode in self.births else self.when < born

    def is_changed(self, st: os.stat_result) -> bool:
        """Return whether a file was changed or added after the tree's creation."""
        return st.st_ctime_ns != self.ctimes.get(st.st_ino) if self.ctimes else st.st_ctime_ns > self.when


class _Now:
    """A scan of the tree's current state."""

    def __init__(self, tree: str, laid: Layout, table: Table) -> None:
        self._laid = laid
        self.was = dict[int, tuple[Entry, bytes]]()
        for entry, inode, path in zip(table.entries, laid.inodes, table.paths(), strict=True):
            self.was.setdefault(inode, (entry, path or b"/"))
        self.things: dict[int, FileInfo] = {}
        self.links: dict[tuple[int, bytes], int] = {}
        """The file number behind each entry.  Files that the job created have negative numbers, because they may reuse a deleted file's
        inode.
        """
        top = os.fsencode(tree)
        for above, name, path in self._walk(top):
            number = self._add(path)
            if above is not None:
                self.links[above, name] = number
        self.root = self._number[os.lstat(top).st_ino]

    def _walk(self, top: bytes) -> Iterator[tuple[int | None, bytes, bytes]]:
        self._number: dict[int, int] = {}
        yield None, b"", top
        waiting = [top]
        for directory in waiting:
            above = self._number[os.lstat(directory).st_ino]
            for name in sorted(os.listdir(directory)):
                path = directory + b"/" + name
                yield above, name, path
                if stat.S_ISDIR(os.lstat(path).st_mode):
                    waiting.append(path)

    def _add(self, path: bytes) -> int:
        fact = stat_file(path)
        st = fact.st
        if (known := self._number.get(st.st_ino)) is not None:
            return known
        entry, origin = self.was.get(st.st_ino, (None, b""))
        is_same = entry is not None and stat.S_IFMT(shown_as(entry.mode)) == stat.S_IFMT(st.st_mode) and entry.target == fact.target
        is_same = is_same and (_BLANK in fact.xattrs or not self._laid.is_reused(st.st_ino, libc.birth_time(path)))
        number = self._number[st.st_ino] = st.st_ino if is_same else -st.st_ino
        xattrs = {name: value for name, value in fact.xattrs.items() if name != _BLANK}
        self.things[number] = FileInfo(
            st.st_mode, st.st_uid, st.st_gid, st.st_size, st.st_atime_ns, st.st_mtime_ns, st.st_rdev, fact.target, xattrs,
            self._laid.is_changed(st) or not is_same, stat.S_ISREG(st.st_mode) and _BLANK not in fact.xattrs,
            origin if is_same else b"", (entry.mode, entry.size, entry.mtime) if entry and is_same else (0, 0, 0),
        )  # fmt: skip
        return number


def changes(tree: str, table: Table, laid: Layout) -> Changes:
    """Return all changes to ``tree`` since it was laid out."""
    now, out = _Now(tree, laid, table), Changes()
    was = {(laid.inodes[e.parent], e.name): inode for e, inode in zip(table.entries, laid.inodes, strict=True) if e.parent >= 0}
    out.gone = [Link(*at, inode) for at, inode in reversed(was.items()) if now.links.get(at) != inode]
    out.new = [Link(*at, number) for at, number in now.links.items() if was.get(at) != number]
    mentioned = {n for link in out.gone + out.new for n in (link.above, link.thing)} | {n for n, t in now.things.items() if t.changed}
    for number in mentioned:
        if number in now.things:
            thing = out.things[number] = now.things[number]
            if thing.changed and thing.origin and (e := now.was[number][0]).uid >= 0:
                out.before[number] = attributes.replaced(attributes.of(e.mode, e.uid, e.gid, e.xattrs), thing.attributes)
        else:
            entry, path = now.was[number]
            out.things[number] = _gone(entry, path)
        if number in out.before or number not in now.things:
            e = now.was[number][0]
            filled = Path(tree).with_name(MORE) / FILLED.format(inode=number, born=laid.births.get(number))
            if (content := table.contents.get(e.key)) is not None and content.digests and content[:2] == (e.size, e.mtime):
                out.checksums[number] = digest(content.digests)
            elif strictfs.exists(filled) and any(checksum := filled.read_bytes()):  # it is not synced
                out.checksums[number] = checksum
    return out


def _gone(e: Entry, path: bytes) -> FileInfo:
    was = e.mode, e.size, e.mtime
    return FileInfo(e.mode, e.uid, e.gid, e.size, e.atime, e.mtime, e.rdev, e.target, e.xattrs, False, False, path, was)
