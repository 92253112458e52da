"""Detect that a restarted job would skip or repeat names in a directory that it was listing at its checkpoint.

A checkpoint has only the job's offset in the directory, and what that means is up to the file system.  A name that the undo brings back
may get another offset, and so does every name in a recreated /tmp or a guard's replica.  So the checkpoint gets a copy of the listing.
"""

from __future__ import annotations

import os
import stat
from collections.abc import Sequence

import msgpack
import xxhash

from mig.checkpoints.files.copies import Copies
from mig.checkpoints.files.entry import OFFSETS, Entry
from mig.homefs import directories
from mig.homefs.handles import DirEntry
from mig.homefs.undo.rollback.rights import User, acting_as, reading
from mig.kernel import portable
from mig.kernel.fullio import write_all

_BUFFER = 1 << 16
_DOTS = {b".", b".."}


def read(fd: int, offset: int, user: User) -> list[DirEntry]:
    """Return the names in the directory ``fd`` from ``offset`` on, without moving the offset of ``fd``.  Raises ``OSError``."""
    with acting_as(user):
        own = reading(lambda: os.open(f"/proc/self/fd/{fd}", os.O_RDONLY | os.O_DIRECTORY | os.O_CLOEXEC))
        try:
            return list(directories.read(own, offset, (), _BUFFER))
        finally:
            os.close(own)


def entry_path(directory: bytes) -> bytes:
    """Return the path of the manifest's entries for ``directory``.  No file has that path."""
    return directory + b"/."


def record(directory: bytes, names: Sequence[DirEntry], copies: Copies) -> Entry:
    """Store the listing ``names``, which is not empty, and return its entry.  The entry's ``target`` is the offset of its end.

    To older versions it looks like a regular file without a name, which they ignore.
    """
    data = _pack(names)
    with open(portable.memfd_create("listing"), "rb") as file:
        write_all(file.fileno(), data)
        copies.add(file.fileno(), len(data))
    digest = xxhash.xxh3_128_digest(data)
    return Entry(entry_path(directory), stat.S_IFREG, 0, 0, 0, len(data), 0, 0, OFFSETS, digest, True, b"%d" % names[-1].next)


def is_at_end(e: Entry, offset: int) -> bool:
    """Return whether a job at ``offset`` had received the whole listing ``e``."""
    return int(e.target) == offset


def continues(e: Entry, copies: Copies, offset: int, now: Sequence[DirEntry], rest: Sequence[DirEntry]) -> bool:
    """Return whether a job at ``offset`` of the listing ``e`` gets each name once.  ``rest`` is the part of ``now`` from that offset on.

    Names that were added or removed since do not count: readdir(3) may or may not return them.
    """
    coming = {n.name for n in rest} - _DOTS
    if (copy := copies.checked(e)) is None:
        return not coming if is_at_end(e, offset) else xxhash.xxh3_128_digest(_pack(now)) == e.digest
    then: dict[bytes, int] = dict(msgpack.unpackb(copy.read_bytes()))
    names, offsets = list(then), list(then.values())
    common = (then.keys() & {n.name for n in now}) - _DOTS
    if offset not in offsets:  # the job has not read since its arrival, and the name at its offset was gone by the checkpoint
        return [name for name in names if name in common] == [n.name for n in now if n.name in common]
    return common.intersection(names[offsets.index(offset) + 1 :]) == common & coming


def _pack(names: Sequence[DirEntry]) -> bytes:
    return bytes(msgpack.packb([(n.name, n.next) for n in names]))
