"""Transfer a job's file changes from its guard to its home, once the job has exited and home is back."""

from __future__ import annotations

import contextlib
import os
import socket
from collections.abc import Iterator
from dataclasses import dataclass, field
from pathlib import Path
from typing import BinaryIO

from mig import wire
from mig.errors import MigError
from mig.guard.files import contents, local_copies
from mig.guard.files.apply_results import ResultApplier
from mig.guard.files.as_user import as_user
from mig.guard.files.changes import Changes, changes
from mig.guard.files.store import Replica
from mig.guard.files.table import BLOCK, DIGEST, MOST, blocks
from mig.guard.files.touched import Touches
from mig.homefs.undo import files
from mig.kernel import strictfs, syscalls
from mig.kernel.fullio import pread_all
from mig.messages import replicas
from mig.messages.message import read
from mig.migration import workdir

_WHOLE = "came-back-whole"
"""The file in which home records a finished transfer, in case the guard has missed the acknowledgement."""


@dataclass
class Outcome:
    """The outcome of a transfer of results.  ``conflicts`` lists paths that others at home have changed too, and that were left alone."""

    files: int = 0
    bytes: int = 0
    conflicts: list[str] = field(default_factory=list)


def give(conn: socket.socket, store: Replica, tree: str) -> None:
    """Send the job's changes to ``tree`` from the guard, and return once home has verified them on its disk.

    Nothing may change the tree any more.  Raises like :func:`take`.
    """
    changed = changes(tree, *store.given())
    packed, before, size = changed.pack(), changed.pack_before(), sum(t.size for t in changed.things.values() if t.is_here)
    wire.send(conn, **replicas.Results(size=len(packed), files=size, before=len(before)).to_map())
    conn.sendall(packed)
    answer = read(wire.recv(conn), replicas.Own, replicas.Arrived)
    if not isinstance(answer, replicas.Own):
        return  # it has had all
    there = wire.unpack(wire.recv_exact(conn, _within(answer.size)))
    if answer.takes_before:
        conn.sendall(before)
    paths = _paths(tree)
    for number, digests in there["own"]:
        thing = changed.things[number]
        with open(paths[abs(number)], "rb", buffering=0) as f:
            for n in range(blocks(thing.size)):
                block = pread_all(f.fileno(), BLOCK, n * BLOCK)
                if len(block) != min(BLOCK, thing.size - n * BLOCK):
                    raise MigError(f"{f.name} has changed after the job's end")
                its = contents.digest(block)
                if its != digests[n * DIGEST : (n + 1) * DIGEST]:
                    contents.send(conn, _key(number), n, memoryview(block), its)
    contents.end(conn)
    replicas.Arrived.from_map(wire.recv(conn))


def _paths(tree: str) -> dict[int, str]:
    """Return the path of each file in ``tree``, by inode number."""
    return {os.lstat(p).st_ino: p for d, _, names in os.walk(tree) for p in (f"{d}/{name}" for name in names)}


def take(conn: socket.socket, kept: str, *, apart: str, root: str = "/") -> Outcome:
    """Receive and apply the job's changes at home, whose files must be rolled back to the checkpoint of the takeover.

    ``kept`` is the job's checkpoint directory, needed until the guard has the acknowledgement.  ``apart`` receives the job's versions of
    conflicting files, and is created on demand.  Needs root, but works as the job's user.

    Raises :class:`MigError`, ``OSError`` and ``EOFError``; it can then be called again with a new connection.
    """
    told = replicas.Results.from_map(wire.recv(conn))
    packed_changes = wire.recv_exact(conn, _within(told.size))
    if strictfs.exists(whole := Path(kept, _WHOLE)):  # the guard has missed the acknowledgement
        wire.send(conn, **replicas.Arrived(bytes=0).to_map())
        return Outcome(**wire.unpack(whole.read_bytes()))
    changed = Changes.unpack(packed_changes)
    workdir.room_on_disk(Path(kept), told.files)
    taken = as_user(kept, lambda: _take(conn, kept, changed, _within(told.before or 0), root, apart))
    wire.send(conn, **replicas.Arrived(bytes=taken.bytes).to_map())
    return taken


def _take(conn: socket.socket, kept: str, changed: Changes, before: int, root: str, apart: str) -> Outcome:
    """Spool, apply and verify the changes.  Runs as the job's user, so it can do no more than the job could.

    ``before``: bytes of :attr:`Changes.before` that the guard offers.
    """
    taken, is_over = Outcome(), False
    with contextlib.ExitStack() as held:
        with syscalls.as_root():
            touches = Touches.read(kept)
            spool = held.enter_context(os.fdopen(os.open(kept, os.O_TMPFILE | os.O_RDWR | os.O_CLOEXEC, 0o600), "w+b"))
        putting = ResultApplier(root, changed, f"{kept}/came-back", apart)
        held.callback(lambda: putting.close(over=is_over))
        putting.open_files(touches)
        digests = [(number, local_copies.digests(fd, os.fstat(fd).st_size) if fd >= 0 else b"") for number, fd in putting.changed_files()]
        packed = wire.dumps({"own": digests})
        wire.send(conn, **replicas.Own(size=len(packed), takes_before=True).to_map())
        conn.sendall(packed)
        if before:
            changed.unpack_before(wire.recv_exact(conn, before))
        came, sizes = dict[int, dict[int, bytes]]({number: {} for number, _ in digests}), list[tuple[int, int, int]]()
        for key, number, data in contents.receive(conn):
            if data is None or _number(key) not in came or number >= blocks(changed.things[_number(key)].size):
                raise MigError("an invalid file block was received")
            block = memoryview(data or bytes(BLOCK))
            its = came[_number(key)][number] = contents.digest(block)
            taken.bytes += contents.send(contents.InFile(spool), key, number, block, its)
            sizes += [(_number(key), number * BLOCK, len(data))] if data else []
        contents.end(contents.InFile(spool))
        spool.flush()
        putting.find_edits(_spooled(spool))
        final = {number: _merged(came[number], had, changed.things[number].size) for number, had in digests}
        putting.compare_contents(dict(digests), final)
        putting.check_space(sizes)
        putting.put_names()
        for spooled in _spooled(spool):
            putting.write(*spooled)
        putting.verify(final, root)
        putting.finish()
        putting.sync(root)
        taken.files, taken.conflicts = sum(t.changed for t in changed.things.values()), sorted(set(putting.conflicts))
        with syscalls.as_root():
            files.write_atomically(Path(kept, _WHOLE), wire.dumps(vars(taken)))
        is_over = True
        return taken


def _spooled(spool: BinaryIO) -> Iterator[tuple[int, bytes | bytearray, int]]:
    """Yield the file number, data and offset of each block in ``spool``."""
    spool.seek(0)
    for key, number, data in contents.receive(contents.InFile(spool)):
        yield _number(key), data or b"", number * BLOCK


def _merged(came: dict[int, bytes], had: bytes, size: int) -> bytes:
    """Return the digests of the guard's copy of a file: those of the blocks that ``came``, and for the rest those that home ``had``."""
    return b"".join(came.get(n) or had[n * DIGEST : (n + 1) * DIGEST] for n in range(blocks(size)))


def _key(number: int) -> tuple[int, int]:
    return number < 0, abs(number)


def _number(key: tuple[int, int]) -> int:
    is_new, inode = key
    return -inode if is_new else inode


def _within(size: int) -> int:
    if not 0 <= size <= MOST:
        raise MigError(f"the peer announces an invalid size of {size} bytes")
    return size
