"""The undo log on disk.

Under the directory that the home agent gives lies one directory for each generation, named by its number, with

* ``log``: records, in the order of the changes that they precede;
* ``data``: old contents;
* ``seen``: a slot of fixed size for each file that was touched: how the guest left it last;
* ``sums``: a slot likewise for the checksum of its contents (:mod:`mig.homefs.undo.checksum`); logs of version 0.1 have none;
* ``kept-N``: what the guest has deleted, as a hard link or a copy.

A record is its head and a tuple in msgpack; after the last one come zeros.  Files are told by device and inode number; within one
generation a directory in which names change is told by its slot.

All of it is with home's kernel before the change that it tells of is made, so it outlasts the file server and the home agent.  A power
failure, or a crash of home's kernel, finds on the disk

* what undoes each change that is there: :mod:`mig.homefs.undo.writer.log` waits for it, or leaves that to the journal of the file system;
* how the guest had left its files some seconds before (``seen``);
* in the name of ``safe-N``, beside the generations, the last mark before which nothing is missing (:mod:`mig.homefs.undo.writer.durable`).

:mod:`mig.homefs.undo.rollback.crash_repair` makes of that what a killed file server leaves.
"""

from __future__ import annotations

import stat
from collections.abc import Callable, Iterator
from struct import Struct
from typing import Any, NamedTuple, TypeVar

import msgpack
import xxhash

MAGIC = b"mig undo log 1\n\0"
BEGINNING = Struct("=16sQ")  # MAGIC; when it was begun, ns since 1970
HEAD = Struct("=IQ")  # bytes of the tuple, xxh3 of it
SLOT = Struct("=QQIIIII")  # Seen
OTHERS = Struct("=I")  # how it ends
UNCHANGED_AT, SHARED_AT = SLOT.size, SLOT.size + 1  # a byte each: the rest of Seen, which is set without a lock
CONTENTS, CHANGE, XATTRS = Struct("=7Q"), Struct("=6Q"), Struct("=Q")  # Contents, and its two parts
LOCAL, REMOTE = 1, 2
CLOSED, GRANTED, UNKNOWN = 1, 2, -1
SETTLED = Struct("=QQ")  # slot 0, from SETTLED_AT on: when all slots were on the disk, and how much of the log (ns since 1970, bytes)
SETTLED_AT = 8
WRITTEN = Struct("=Q")  # slot 0, from WRITTEN_AT on: bytes of the log that were written whole; 0: not known
WRITTEN_AT = 24
SLOT_SIZE = 64
HOLE, INLINE = -1, -2
"""Positions of what is not in the data."""
BUSY_NS = 5 * 10**9
"""A change that was under way when the server was killed was done within this time."""
COARSE_NS = 20 * 10**6
"""By so much a file's times may lie before the moment in which it was changed."""
Key = tuple[int, int]
"""st_dev, st_ino"""


class Found(NamedTuple):
    """A file or directory that existed when the guest was about to change it for the first time in this generation."""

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
    """What the guest could do only by a descriptor or working directory that it had.  ``CLOSED``: reach it; ``GRANTED``: write to it."""


class Old(NamedTuple):
    """What a file had from ``offset`` on: ``size`` bytes that are at ``position`` of the data, or ``text``; a ``HOLE``."""

    slot: int
    offset: int
    size: int
    position: int
    digest: int
    """xxh3 of the data."""
    text: bytes = b""


class Make(NamedTuple):
    """The guest makes something new under a name; :class:`New` tells what it was."""

    directory: int
    name: bytes
    is_directory: bool


class New(NamedTuple):
    """What the last :class:`Make` made."""

    slot: int
    key: Key


class Link(NamedTuple):
    """A file gets one more name."""

    directory: int
    name: bytes
    key: Key


class Remove(NamedTuple):
    """A name is taken away.  ``kept``: the number under which the file stays, 0 for one that did not exist at the mark."""

    directory: int
    name: bytes
    key: Key
    kept: int
    is_directory: bool


class Rename(NamedTuple):
    """``replaced`` is what had the new name, if anything; ``kept`` as in :class:`Remove`."""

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
    """The last change of names did not happen: home's kernel refused it."""


Record = Found | Old | Make | New | Link | Remove | Rename | Failed
KINDS: tuple[type[Record], ...] = (Found, Old, Make, New, Link, Remove, Rename, Failed)
_NUMBER = {kind: n for n, kind in enumerate(KINDS)}
NAMES = (Make, Link, Remove, Rename)
"""Those that change names, one at a time."""
R = TypeVar("R", bound=Record)


class Seen(NamedTuple):
    """How the guest has left a file; times in ns since 1970.  No ``stat`` is needed for it after each write: only what others do later
    gives the file a later ctime.

    ``busy``: since when the guest changes it right now, 0 if it does not; ``done``: when it last had.
    """

    busy: int
    done: int
    links: int
    mode: int = 0
    uid: int = 0
    gid: int = 0
    others: int = 0
    """1: somebody else has changed it between two changes of the guest's."""
    unchanged: int = 0
    """1: no request has changed it: all were refused."""
    shared: int = 0
    """1: somebody else may have written to it (:mod:`mig.homefs.undo.writer.other_writers`)."""

    @classmethod
    def at(cls, slots: bytes | bytearray, slot: int) -> Seen:
        """In the file of all slots."""
        its = bytes(slots[slot * SLOT_SIZE : (slot + 1) * SLOT_SIZE]).ljust(SLOT_SIZE, b"\0")
        return cls._make((*SLOT.unpack_from(its), its[UNCHANGED_AT], its[SHARED_AT]))

    def is_changed(self, ctime: int, mtime: int, links: int) -> bool:
        """Whether the timestamps show that somebody else has changed the file.  Another name alone does not count."""
        until = self.busy + BUSY_NS if self.busy else self.done
        return bool(self.others) or (ctime > until and (links == self.links or until < mtime <= ctime))


class Contents(NamedTuple):
    """How the guest has left the contents of a file."""

    state: int = 0
    """0: not known; ``LOCAL``; ``REMOTE``: on a file system whose timestamps are another machine's."""
    total: int = 0
    """By how much the guest has changed its checksum."""
    size: int = 0
    next_size: int = 0
    """After the change that is under way, in whose blocks from ``start`` to ``end`` the total counts zeros; ``end`` 0: none is."""
    start: int = 0
    end: int = 0
    xattrs: int = 0
    """See :func:`xattr_digest`; 0: not known."""

    @classmethod
    def at(cls, slots: bytes | bytearray, slot: int) -> Contents:
        """In the file of all slots."""
        return cls(*CONTENTS.unpack(slots[slot * SLOT_SIZE : slot * SLOT_SIZE + CONTENTS.size].ljust(CONTENTS.size, b"\0")))


def xattr_digest(xattrs: dict[bytes, bytes]) -> int:
    """Without file capabilities, which any write removes."""
    return xxhash.xxh3_64_intdigest(msgpack.packb(sorted(item for item in xattrs.items() if item[0] != b"security.capability"))) or 1


class Damaged(Exception):
    """The log cannot be trusted."""


def pack(record: Record) -> bytes:
    """With its head."""
    body = msgpack.packb((_NUMBER[type(record)], record))
    return HEAD.pack(len(body), xxhash.xxh3_64_intdigest(body)) + bytes(body)


def read(log: bytes) -> Iterator[Record]:
    """The records.

    A last one that is torn was about to be written when the writer was killed: its change was not done.  Raises :class:`Damaged` for
    anything else that is not as it was written.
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
    """When it was, ns since 1970; 0 where that is not on the disk."""
    return int(BEGINNING.unpack(log[: BEGINNING.size].ljust(BEGINNING.size, b"\0"))[1])


def whole(log: bytes) -> Iterator[tuple[Record, int]]:
    """The records up to the first that is not whole, each with its end: after a power failure what comes later has not been done."""
    at = BEGINNING.size
    while at + HEAD.size <= len(log):
        size, digest = HEAD.unpack_from(log, at)
        body = log[at + HEAD.size : at + HEAD.size + size]
        if len(body) < size or not size or xxhash.xxh3_64_intdigest(body) != digest:
            return
        at += HEAD.size + size
        yield _unpack(body), at


def translated(record: Record, now: Callable[[Key], Key]) -> Record:
    """With the present numbers of its files."""
    if isinstance(record, (Old, Make, Failed)):
        return record
    record = record._replace(key=now(record.key))
    if isinstance(record, Rename) and record.replaced:
        record = record._replace(replaced=now(record.replaced))
    return record


def without_torn(log: bytes) -> bytes:
    """All that :func:`read` returns, as it is in the log."""
    return log[: max((end for _, end in whole(log)), default=BEGINNING.size)]


def _unpack(body: bytes) -> Record:
    try:
        number, fields = msgpack.unpackb(body, use_list=False, strict_map_key=False)
        made: Any = KINDS[number]
        return made(*fields)  # type: ignore[no-any-return]
    except (ValueError, TypeError, IndexError, msgpack.UnpackException) as e:
        raise Damaged("a record makes no sense") from e


def is_directory(mode: int) -> bool:
    """Of the mode of a :class:`Found`."""
    return stat.S_ISDIR(mode)
