"""The listing of a tree of files without their contents, as home sends it and the guard stores it."""

from __future__ import annotations

import stat
import zlib
from collections.abc import Set
from dataclasses import dataclass, field
from typing import NamedTuple

import msgpack

from mig.errors import MigError

Key = tuple[int, int]
"""A file's ``st_dev`` and ``st_ino`` at home."""
BLOCK = 1 << 18
"""Size in bytes of the blocks in which contents are compared and transferred."""
DIGEST = 16
"""Bytes of the BLAKE2 of a block."""
MOST = 1 << 30
"""Maximum size of a table in bytes."""


class Entry(NamedTuple):
    """One directory entry with its file's attributes.  The first entry is the root, which has no name."""

    parent: int
    """The index of the parent directory's entry, which comes earlier."""
    name: bytes
    key: Key
    mode: int
    uid: int
    gid: int
    size: int
    atime: int
    mtime: int
    rdev: int
    target: bytes
    """The target of a symbolic link."""
    known: bool
    """Whether the replica has all entries of this directory, or the contents of this regular file."""
    xattrs: dict[bytes, bytes]


class Content(NamedTuple):
    """The version and block digests of a regular file."""

    size: int
    mtime: int
    ctime: int
    sure: bool
    """Whether the ctime is old enough that any later change would have altered it."""
    digests: bytes
    """The concatenated digests of the file's blocks, if known."""

    def is_same(self, now: Content) -> bool:
        """Return whether the file is certainly unchanged, so that home need not read it again."""
        return self.sure and self[:3] == now[:3]


@dataclass
class Table:
    """The listing of a tree of files as of a checkpoint mark."""

    mark: int = -1
    entries: list[Entry] = field(default_factory=list)
    contents: dict[Key, Content] = field(default_factory=dict)
    parts: list[Key] = field(default_factory=list)
    """Files that the job has not used yet, which home sends only if the guard has no matching file of its own."""
    first_keys: dict[Key, Key] = field(default_factory=dict)
    """The keys by which the job knows the files that a restart at home has recreated."""

    def pack(self) -> bytes:
        """Serialize and compress the table, for the transfer or the disk."""
        fields = self.mark, self.entries, [(*k, *c) for k, c in self.contents.items()], self.parts
        return zlib.compress(msgpack.packb((*fields, *self.first_keys.items())), 1)

    @classmethod
    def unpack(cls, packed: bytes | bytearray) -> Table:
        """Deserialize the result of :meth:`pack`.  Raises :class:`MigError` unless it is a valid tree."""
        try:
            mark, entries, contents, parts, *first = msgpack.unpackb(_whole(packed), use_list=False, strict_map_key=False)
            found = {(int(a), int(b)): Content(*c) for a, b, *c in contents}
            table = cls(int(mark), [Entry(*e) for e in entries], found, [(int(a), int(b)) for a, b in parts])
            table.first_keys = {(int(a), int(b)): (int(c), int(d)) for (a, b), (c, d) in first}
            table._check()
        except (ValueError, TypeError, IndexError, zlib.error, msgpack.UnpackException) as e:
            raise MigError(f"the received file table is invalid: {e}") from e
        return table

    def _check(self) -> None:
        for n, e in enumerate(self.entries):
            if n == 0:
                if e.name or not stat.S_ISDIR(e.mode):
                    raise ValueError("its root is not a directory")
            elif not (0 <= e.parent < n and stat.S_ISDIR(self.entries[e.parent].mode)) or e.name in (b"", b".", b"..") or b"/" in e.name:
                raise ValueError(f"{e.name!r} is not a valid file name")
            if stat.S_ISREG(e.mode) and e.known and e.size and e.key not in self.contents:
                raise ValueError(f"the contents of {e.name!r} are missing")

    def took(self, parts: Set[Key], others: Set[Key]) -> None:
        """Resolve :attr:`parts`: the contents of ``parts`` were received, those of ``others`` were not."""
        self.entries = [e._replace(known=True) if e.key in parts else e for e in self.entries]
        self.contents = {key: c for key, c in self.contents.items() if key not in others}
        self.parts = []

    def remove(self, gone: Set[Key]) -> None:
        """Remove the files ``gone`` from the table."""
        if gone:
            places = {-1: -1}
            kept = list[Entry]()
            for n, e in enumerate(self.entries):
                if e.key not in gone:
                    places[n] = len(kept)
                    kept.append(e._replace(parent=places[e.parent]))
            self.entries = kept
            self.contents = {key: c for key, c in self.contents.items() if key not in gone}

    def mount_points(self) -> dict[bytes, int]:
        """Return the device of each directory whose parent is on another, by path.  An older version has left some devices 0."""
        return {
            path: e.key[0] for e, path in zip(self.entries[1:], self.paths()[1:], strict=True)
            if stat.S_ISDIR(e.mode) and 0 != e.key[0] != self.entries[e.parent].key[0] != 0
        }  # fmt: skip

    def paths(self) -> list[bytes]:
        """Return the path of each entry, in the same order."""
        out = list[bytes]()
        for e in self.entries:
            out.append(b"%s/%s" % (out[e.parent], e.name) if e.name else b"")
        return out


def _whole(packed: bytes | bytearray) -> bytes:
    unpacked = zlib.decompressobj()
    out = unpacked.decompress(packed, MOST)
    if unpacked.unconsumed_tail:
        raise ValueError("it is too large")
    return out


def blocks(size: int) -> int:
    """Return the number of blocks that ``size`` bytes take."""
    return -(-size // BLOCK)
