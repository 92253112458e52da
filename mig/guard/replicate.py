"""Replicate a checkpoint from home's disk to the guard's.  The guard has the previous one, so only pages that differ are transferred.

Both ends block on a connected stream socket.  They raise :class:`mig.errors.MigError` if the guard cannot store the checkpoint, and
``OSError`` or ``EOFError`` when the connection ends.
"""

from __future__ import annotations

import contextlib
import socket
from collections.abc import Iterator

from mig import eventloop, wire
from mig.checkpoints.disk import CheckpointDir, State
from mig.errors import MigError
from mig.kernel import strictfs
from mig.memory.checkpoint_pages import Damaged, Memory, differing
from mig.memory.source.fingerprints import Fingerprints
from mig.messages.guard import All, Blocks, Checkpoint, Counts, Has, Known, Page, Refused
from mig.messages.message import Message, read
from mig.migration.peer import receive_images

_AT_ONCE = 256
"""Blocks of fingerprints in one message: 2 MiB."""
Block = tuple[int, int, bytes]


def expect[M: Message](conn: socket.socket, due: type[M]) -> M:
    """Receive the next message, which must be of the type ``due``.  Raises :class:`MigError` if the peer sends a refusal instead."""
    m = wire.recv(conn)
    if (refused := read(m, Refused)) is not None:
        raise MigError.from_wire(refused.error)
    if m.get("op") != due.op:
        raise wire.WireError(f"{m.get('op')!r} where {due.op!r} was expected")
    return due.from_map(m)


# -- home -----------------------------------------------------------------------------------------------------------------------


def send(conn: socket.socket, kept: CheckpointDir, number: int) -> int:
    """Send the checkpoint ``number``, wait until the peer has committed it, and return the bytes sent.  It must not be dropped
    meanwhile.
    """
    img, state = kept.directory / str(number) / "img", kept.state(number)
    memory = Memory.load(kept.memory(number)) if strictfs.exists(kept.memory(number)) else None
    try:
        files = sorted((f.name, f.stat().st_size) for f in img.iterdir())
        key, size_there = (memory.key, memory.size) if memory is not None else (None, 0)
        wire.send(conn, **Checkpoint(number=number, files=files, state=state.to_map(), key=key, memory=size_there).to_map())
        theirs: dict[int, dict[int, bytes]] = {}
        for _ in range(expect(conn, Has).parts):
            for pid, block, prints in expect(conn, Known).blocks:
                theirs.setdefault(pid, {})[block] = prints
        for name, size in files:
            with open(img / name, "rb") as f:
                if size and conn.sendfile(f, 0, size) < size:
                    raise Damaged(f"{img / name} is truncated")
        sent = sum(size for _, size in files)
        if memory is not None:
            sent += _send_memory(conn, memory, theirs)
        wire.send(conn, **All(ranges=dict(memory.ranges) if memory is not None else {}).to_map())
        expect(conn, Counts)
        return sent
    except (BrokenPipeError, ConnectionResetError):
        with contextlib.suppress(OSError, EOFError):
            expect(conn, Counts)  # raises the refusal, if the peer has sent one before it closed
        raise
    finally:
        if memory is not None:
            memory.close()


def _send_memory(conn: socket.socket, memory: Memory, theirs: dict[int, dict[int, bytes]]) -> int:
    sent = 0
    for part in _parts(memory):
        wire.send(conn, **Blocks(blocks=part).to_map())
    for pid, prints in memory.prints.items():
        for start, end in differing(theirs.get(pid, {}), prints):
            for at, contents in memory.read(pid, start, end):
                wire.send(conn, **Page(pid=pid, addr=at, contents=contents).to_map())
                sent += len(contents)
    return sent


def _parts(memory: Memory) -> Iterator[list[Block]]:
    known = [(pid, number, prints) for pid, blocks in memory.prints.items() for number, prints in blocks.items()]
    return (known[i : i + _AT_ONCE] for i in range(0, len(known), _AT_ONCE))


# -- the guard ------------------------------------------------------------------------------------------------------------------


def receive(conn: socket.socket, kept: CheckpointDir, most: int) -> int:
    """Receive a checkpoint of at most ``most`` bytes onto the disk, and return its number.  The caller sends the acknowledgement."""
    m = expect(conn, Checkpoint)
    size = m.memory + sum(size for _, size in m.files)
    if size > most:
        raise MigError(f"its checkpoint has {size >> 20} MiB, and the guard accepts at most {most >> 20} MiB")
    memory = None
    try:
        if m.key is not None:
            memory = _like_the_last(kept, m.number, m.memory, m.key)
        parts = list(_parts(memory)) if memory is not None else []
        wire.send(conn, **Has(parts=len(parts)).to_map())
        for part in parts:
            wire.send(conn, **Known(blocks=part).to_map())
        img = kept.begin(m.number, size - m.memory, memory=memory is not None)
        conn.setblocking(False)
        eventloop.run(receive_images(conn, list(m.files), str(img)))
        conn.setblocking(True)
        _receive_memory(conn, memory)
        kept.finish(m.number, State.from_map(m.state), memory.size if memory is not None else 0)
    except BaseException:
        kept.abort(m.number)
        raise
    finally:
        if memory is not None:
            memory.close()
    return m.number


def _like_the_last(kept: CheckpointDir, number: int, size: int, key: bytes) -> Memory:
    """Return a memory store for the new checkpoint that starts as a copy of the last one's, if their fingerprint keys match."""
    last, memory = kept.last_memory(), kept.memory_for(number, size)
    memory.begin()
    try:
        if last is not None and last.key == key:
            memory.follow(last)
        elif memory.key != key:
            memory.clear()
    except Damaged:
        memory.clear()
    finally:
        if last is not None:
            last.close()
    memory.key = key
    return memory


def _receive_memory(conn: socket.socket, memory: Memory | None) -> None:
    known = Fingerprints(memory.key if memory is not None else b"")
    places: dict[int, int] = {}
    while True:
        match read(m := wire.recv(conn), Blocks, Page, All):
            case Blocks(blocks=blocks) if memory is not None:
                for pid, number, prints in blocks:
                    known.put(places.setdefault(pid, len(places)), number, prints)
            case Page(pid=pid, addr=addr, contents=contents) if memory is not None and pid in places:
                if not all(known.compare(places[pid], addr, contents)):
                    raise Damaged(f"memory of process {pid} at {addr:#x} is not as it was saved")
                memory.write(pid, addr, contents)
            case All(ranges=ranges):
                if memory is not None:
                    memory.finish({pid: [(int(a), int(b)) for a, b in r] for pid, r in ranges.items()}, known, places)
                return
            case _:
                raise wire.WireError(f"{m.get('op')!r} in the middle of a checkpoint")
