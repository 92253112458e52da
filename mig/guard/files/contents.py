"""The wire format of file contents between home and guard: blocks, each with a header.  The receiver bounds every size."""

from __future__ import annotations

from collections.abc import Iterator
from hashlib import blake2b
from struct import Struct
from typing import BinaryIO

from mig import wire
from mig.errors import MigError
from mig.guard.files.table import BLOCK, DIGEST, Key


class InFile:
    """An adapter that gives a file the interface of a socket, for spooling blocks."""

    def __init__(self, file: BinaryIO) -> None:
        self._file = file

    def recv_into(self, buffer: memoryview, /) -> int:
        return self._file.readinto(buffer)  # type: ignore[attr-defined,no-any-return]

    def sendall(self, data: bytes | memoryview, /) -> None:
        self._file.write(data)


_HEAD = Struct("=QQIi")
"""The block header: the file's key, the block number, and the length of the data or else ``_ZEROS`` or ``_GONE``."""
_ZEROS, _GONE = -1, -2
_END = _HEAD.pack(0, 0, 0, 0)


def digest(data: bytes | bytearray | memoryview) -> bytes:
    """Return the BLAKE2 digest of a block."""
    return blake2b(data, digest_size=DIGEST).digest()


_EMPTY = digest(bytes(BLOCK))


def send(to: wire.Writes, key: Key, number: int, data: memoryview, its: bytes) -> int:
    """Send block ``number`` of the file ``key`` and return the bytes sent.  A block of zeros, known by its digest ``its``, needs only a
    header.
    """
    if its == _EMPTY:
        to.sendall(_HEAD.pack(*key, number, _ZEROS))
        return _HEAD.size
    to.sendall(_HEAD.pack(*key, number, len(data)))
    to.sendall(data)
    return _HEAD.size + len(data)


def gone(to: wire.Writes, key: Key) -> None:
    """Report that another process has deleted the file ``key``, so that it is left out of the tree."""
    to.sendall(_HEAD.pack(*key, 0, _GONE))


def end(to: wire.Writes) -> None:
    """Send the end marker."""
    to.sendall(_END)


def receive(source: wire.Reads) -> Iterator[tuple[Key, int, bytearray | None]]:
    """Yield the file key, block number and data of each block.  The data is empty for zeros, and None for a deleted file."""
    while (head := bytes(wire.recv_exact(source, _HEAD.size))) != _END:
        device, inode, number, size = _HEAD.unpack(head)
        if size == _GONE:
            yield (device, inode), 0, None
        elif size == _ZEROS:
            yield (device, inode), number, bytearray()
        elif 0 < size <= BLOCK:
            yield (device, inode), number, wire.recv_exact(source, size)
        else:
            raise MigError("an invalid file block was received")
