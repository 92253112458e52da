"""The on-disk format of the undo log.

The log's directory, chosen by the home agent, has one subdirectory per generation, named by its number, with

* ``log``: records, in the order of the changes that they precede;
* ``data``: old contents;
* ``seen``: a fixed-size slot for each touched file, with its state after the guest's last change;
* ``sums``: a similar slot with the checksum of its contents (:mod:`mig.homefs.undo.checksum`); logs of version 0.1 have none;
* ``kept-N``: a file that the guest has deleted, as a hard link or a copy;
* ``kept-N.handle``: beside the copy of a file with further names, a symbolic link whose text is its file handle in hex.

A record is a header and a msgpack tuple; zeros follow the last one.  Files are identified by device and inode number; within a
generation, a directory whose names change is identified by its slot.

Everything is handed to home's kernel before the change that it describes, so it survives the file server and the home agent.  After a
power failure or kernel crash the disk has

* the undo records of every change that reached it: :mod:`mig.homefs.undo.writer.log` syncs them, or relies on the file system's journal;
* the state of the guest's files some seconds earlier (``seen``);
* the last durable mark, in the name of the file ``safe-N`` beside the generations (:mod:`mig.homefs.undo.writer.durable`).

:mod:`mig.homefs.undo.rollback.crash_repair` turns that into a log as a killed file server would have left it.
"""

from __future__ import annotations

import stat
from collections.abc import Callable, Iterator
from struct import Struct
from typing import Any, NamedTuple

import msgpack
import xxhash

MAGIC = b"mig undo log 1\n\0"
BEGINNING = Struct("=16sQ")  # MAGIC; when it was begun, ns since 1970
HEAD = Struct("=IQ")  # bytes of the tuple, xxh3 of it
SLOT = Struct("=QQIIIII")  # Seen
OTHERS = Struct("=I")  # the last field of SLOT
UNCHANGED_AT, SHARED_AT = SLOT.size, SLOT.size + 1  # a byte each: the rest of Seen, which is set without a lock
RIGHTS_AT = SLOT.size + 2  # a byte: 1 if the guest has tried to change the file's mode, owner or extended attributes
OPEN_AT = SLOT.size + 3  # a byte: 1 if another process may have had the file open for writing at the guest's last write
WRITERS_AT = SLOT.size + 4  # a byte: WRITE_ONLY and READ_WRITE, for the descriptors through which the guest has written
WRITE_ONLY, READ_WRITE = 1, 2
CHANGED, TOUCHED, ATTRIBUTES = 1, 2, 4
"""Bits of :attr:`Seen.others`: the contents or entries have changed; only timestamps suggest so; mode, owner or extended attributes."""
CONTENTS, CHANGE, XATTRS = Struct("=7Q"), Struct("=6Q"), Struct("=Q")  # Contents, and its two parts
LOCAL, REMOTE = 1, 2
CLOSED, GRANTED, UNKNOWN = 1, 2, -1
SETTLED = Struct("=QQ")  # slot 0, from SETTLED_AT on: when all slots were on the disk, and how much of the log (ns since 1970, bytes)
SETTLED_AT = 8
WRITTEN = Struct("=Q")  # slot 0, from WRITTEN_AT on: bytes of the log that were written whole; 0: not known
WRITTEN_AT = 24
SLOT_SIZE = 64
HOLE, INLINE = -1, -2
"""Special values of :attr:`Old.position` for contents that are not in the data file."""
BUSY_NS = 5 * 10**9
"""Time within which a change is assumed to finish if the server was killed during it."""
COARSE_NS = 20 * 10**6
"""Maximum amount by which a file's timestamps lag behind the actual time of a change."""
Key = tuple[int, int]
"""A file's identity: ``st_dev`` and ``st_ino``."""


class Found(NamedTuple):
    """The attributes of an existing file or directory before the guest's first change to it in this generation."""

    slot: int
    key: Key
    mode: int
    uid: int
    gid: int
    size: int
    atime: int
    mtime: int
    ctime: int
    links: int
    path: bytes
    xattrs: dict[bytes, bytes]
    held: int = UNKNOWN
    """Access that the guest had only through an inherited descriptor or working directory: ``CLOSED`` to reach the file, ``GRANTED`` to
    write it.
    """
    handle: bytes = b""
    """See :attr:`New.handle`."""


class Old(NamedTuple):
    """Old contents of a file: ``size`` bytes from ``offset`` on, stored at ``position`` of the data file, inline in ``text``, or a
    ``HOLE``.
    """

    slot: int
    offset: int
    size: int
    position: int
    digest: int
    """xxh3 of the data."""
    text: bytes = b""


class Make(NamedTuple):
    """The guest is about to create ``name``.  A :class:`New` record follows with the result."""

    directory: int
    name: bytes
    is_directory: bool


class New(NamedTuple):
    """The file that the preceding :class:`Make` has created."""

    slot: int
    key: Key
    handle: bytes = b""
    """The file handle, whose generation number tells files with the same key apart; empty if unknown (:func:`..identity.handle`)."""


class Link(NamedTuple):
    """The guest is about to add a hard link to the file ``key``."""

    directory: int
    name: bytes
    key: Key


class Remove(NamedTuple):
    """The guest is about to remove ``name``.  ``kept`` is the number under which the file is preserved, or 0 if it did not exist at the
    mark.
    """

    directory: int
    name: bytes
    key: Key
    kept: int
    is_directory: bool


class Rename(NamedTuple):
    """The guest is about to rename a file.  ``replaced`` is the file that had the new name, if any; ``kept`` is as in :class:`Remove`."""

    directory: int
    name: bytes
    new_directory: int
    new_name: bytes
    key: Key
    is_directory: bool
    replaced: Key | None
    replaced_directory: bool
    kept: int
    exchange: bool


class Failed(NamedTuple):
    """The preceding namespace change did not happen, because home's kernel refused it."""


Record = Found | Old | Make | New | Link | Remove | Rename | Failed
KINDS: tuple[type[Record], ...] = (Found, Old, Make, New, Link, Remove, Rename, Failed)
_NUMBER = {kind: n for n, kind in enumerate(KINDS)}
NAMES = (Make, Link, Remove, Rename)
"""The record types that change the namespace.  These changes are serialized."""


class Seen(NamedTuple):
    """The state of a file after the guest's last change; times are ns since 1970.

    ``busy`` is the start of a change in progress, or 0; ``done`` is the end of the last one.  No ``stat`` is needed after each write:
    only another process can give the file a ctime later than ``done``.
    """

    busy: int
    done: int
    links: int
    mode: int = 0
    uid: int = 0
    gid: int = 0
    others: int = 0
    """What other processes did to the file between two changes of the guest: ``CHANGED``, ``TOUCHED``, ``ATTRIBUTES``."""
    unchanged: int = 0
    """1 if no request has changed the file, because all were refused."""
    shared: int = 0
    """1 if another process may have written to the file (:mod:`mig.homefs.undo.writer.other_writers`)."""
    rights: int = 0
    """See ``RIGHTS_AT``."""
    writers: int = 0
    """See ``WRITERS_AT``; 0 in older logs."""

    @classmethod
    def at(cls, slots: bytes | bytearray, slot: int) -> Seen:
        """Decode slot number ``slot`` from the contents of the file ``seen``."""
        its = bytes(slots[slot * SLOT_SIZE : (slot + 1) * SLOT_SIZE]).ljust(SLOT_SIZE, b"\0")
        return cls._make((*SLOT.unpack_from(its), its[UNCHANGED_AT], its[SHARED_AT], its[RIGHTS_AT], its[WRITERS_AT]))

    @property
    def until(self) -> int:
        """The latest timestamp that the guest's changes may have given to the file."""
        return self.busy + BUSY_NS if self.busy else self.done

    def is_changed(self, ctime: int, mtime: int, links: int) -> bool:
        """Return whether the timestamps show that another process has changed the file.  A changed link count alone does not count."""
        return bool(self.others) or (ctime > self.until and (links == self.links or self.until < mtime <= ctime))

    def may_be_written(self, mtime: int) -> bool:
        """Return whether a change that :meth:`is_changed` has found may be a write, and not only one of metadata."""
        return bool(self.others & (CHANGED | TOUCHED) or self.shared) or mtime > self.until


class Contents(NamedTuple):
    """The size and checksum of a file after the guest's last change."""

    state: int = 0
    """0 if unknown, ``LOCAL``, or ``REMOTE`` for a file system whose timestamps come from another machine."""
    total: int = 0
    """The sum of the guest's changes to the file's checksum."""
    size: int = 0
    next_size: int = 0
    """The size after the change in progress.  ``total`` counts its blocks, ``start`` to ``end``, as zeros; ``end`` is 0 if there is
    none.
    """
    start: int = 0
    end: int = 0
    xattrs: int = 0
    """The :func:`xattr_digest` of the file, or 0 if unknown."""

    @classmethod
    def at(cls, slots: bytes | bytearray, slot: int) -> Contents:
        """Decode slot number ``slot`` from the contents of the file ``sums``."""
        return cls(*CONTENTS.unpack(slots[slot * SLOT_SIZE : slot * SLOT_SIZE + CONTENTS.size].ljust(CONTENTS.size, b"\0")))


def xattr_digest(xattrs: dict[bytes, bytes]) -> int:
    """Return a nonzero hash of extended attributes, ignoring file capabilities, which any write removes."""
    return xxhash.xxh3_64_intdigest(msgpack.packb(sorted(item for item in xattrs.items() if item[0] != b"security.capability"))) or 1


class Damaged(Exception):
    """The log cannot be trusted."""


def pack(record: Record) -> bytes:
    """Encode ``record`` with its header."""
    body = msgpack.packb((_NUMBER[type(record)], record))
    return HEAD.pack(len(body), xxhash.xxh3_64_intdigest(body)) + bytes(body)


def read(log: bytes) -> Iterator[Record]:
    """Yield the records of ``log``.

    A torn last record is ignored: the writer was killed before making that change.  Any other corruption raises :class:`Damaged`.
    """
    if not log.startswith(MAGIC):
        raise Damaged("it is of another version")
    at = BEGINNING.size
    while at + HEAD.size <= len(log):
        size, digest = HEAD.unpack_from(log, at)
        start, at = at + HEAD.size, at + HEAD.size + size
        body = log[start:at]
        if not size and not digest:
            return
        if xxhash.xxh3_64_intdigest(body) != digest:
            if any(log[at : at + HEAD.size]):
                raise Damaged("a record has changed on the disk")
            return
        yield _unpack(body)


def begun(log: bytes | bytearray) -> int:
    """Return the creation time of ``log`` in ns since 1970, or 0 if its header did not reach the disk."""
    return int(BEGINNING.unpack(log[: BEGINNING.size].ljust(BEGINNING.size, b"\0"))[1])


def whole(log: bytes) -> Iterator[tuple[Record, int]]:
    """Yield each record and its end offset, up to the first torn one.  After a power failure, the changes behind that did not happen."""
    at = BEGINNING.size
    while at + HEAD.size <= len(log):
        size, digest = HEAD.unpack_from(log, at)
        body = log[at + HEAD.size : at + HEAD.size + size]
        if len(body) < size or not size or xxhash.xxh3_64_intdigest(body) != digest:
            return
        at += HEAD.size + size
        yield _unpack(body), at


def translated(record: Record, now: Callable[[Key], Key]) -> Record:
    """Return ``record`` with its file keys mapped through ``now``."""
    if isinstance(record, (Old, Make, Failed)):
        return record
    record = record._replace(key=now(record.key))
    if isinstance(record, Rename) and record.replaced:
        record = record._replace(replaced=now(record.replaced))
    return record


def without_torn(log: bytes) -> bytes:
    """Return ``log`` cut off after its last complete record."""
    return log[: max((end for _, end in whole(log)), default=BEGINNING.size)]


def _unpack(body: bytes) -> Record:
    try:
        number, fields = msgpack.unpackb(body, use_list=False, strict_map_key=False)
        made: Any = KINDS[number]
        return made(*fields)  # type: ignore[no-any-return]
    except (ValueError, TypeError, IndexError, msgpack.UnpackException) as e:
        raise Damaged("a record is malformed") from e


def is_directory(mode: int) -> bool:
    """Return whether the ``mode`` of a :class:`Found` record is that of a directory."""
    return stat.S_ISDIR(mode)
