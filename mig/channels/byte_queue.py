"""A FIFO of bytes that keeps large pieces by reference. No I/O."""

from __future__ import annotations

from collections import deque
from itertools import islice

_SMALL = 4096  # pieces are merged up to this size, which bounds the overhead per byte
_IOV_MAX = 1024


class ByteQueue:
    """A queue of bytes. A ``bytearray`` would copy each byte on the way in, on the way out, and whenever it is reallocated."""

    def __init__(self) -> None:
        self._pieces: deque[bytes | memoryview] = deque()
        self.size = 0
        """The number of queued bytes."""

    def append(self, data: bytes) -> None:
        """Add ``data`` at the end."""
        pieces = self._pieces
        self.size += len(data)
        if pieces and len(pieces[-1]) + len(data) <= _SMALL:
            pieces[-1] = b"".join((pieces[-1], data))
        elif data:
            pieces.append(data)

    def vector(self) -> list[bytes | memoryview]:
        """Return the first pieces, as many as one ``sendmsg`` accepts."""
        return list(islice(self._pieces, _IOV_MAX))

    def peek(self, limit: int) -> bytes:
        """Return the first ``limit`` bytes, or all if there are fewer, without removing them."""
        parts = []
        for piece in self._pieces:
            parts.append(piece if len(piece) <= limit else memoryview(piece)[:limit])
            limit -= len(piece)
            if limit <= 0:
                break
        return b"".join(parts)  # no copy if that is one whole piece

    def drop(self, n: int) -> None:
        """Remove the first ``n`` bytes, which must be queued."""
        pieces = self._pieces
        self.size -= n
        while n:
            first = pieces.popleft()
            if n < len(first):
                pieces.appendleft(memoryview(first)[n:])
                return
            n -= len(first)

    def take(self, limit: int) -> bytes:
        """Remove and return the first ``limit`` bytes, or all if there are fewer."""
        data = self.peek(limit)
        self.drop(len(data))
        return data

    def clear(self) -> None:
        """Remove all bytes."""
        self._pieces.clear()
        self.size = 0
