"""What a guest has been given to read since a mark, so that it can be given it once more.

Kept are :data:`IN_MEMORY` bytes in memory and the rest in a temporary file without a name, whose space is used again when marks are
forgotten: writing to new pages costs several times as much.
"""

from __future__ import annotations

import errno
import logging
import os
import tempfile

from mig.kernel.fullio import pread_all, pwrite_all

log = logging.getLogger(__name__)

CHUNK = 256 << 10
IN_MEMORY = 1 << 20
"""Bytes for each pipe.  Most guests read less between two marks, and need no file."""
MOST = 8 << 30
"""Bytes for each pipe, which a file may take on home's disk.  Above it no mark holds any more, until the next is made."""
SPARE = 0.1
"""Part of that disk that stays free for others."""


class Given:
    """All positions are bytes since the first mark."""

    def __init__(self) -> None:
        self._chunks: dict[int, bytearray | int] = {}  # in memory, or where in the file, counted in chunks
        self._file, self._size = -1, 0
        self._free: list[int] = []
        self.end = self._at = 0
        self._marks: dict[int, int] = {}

    @property
    def left(self) -> int:
        """How much the guest has still to be given again."""
        return self.end - self._at

    @property
    def needed(self) -> bool:
        """There is a mark, or something to be given again."""
        return bool(self._marks) or self.left > 0

    @property
    def kept(self) -> int:
        """Bytes that are kept."""
        return len(self._chunks) * CHUNK

    def mark(self, number: int) -> None:
        """The guest can be put back to where it is now."""
        self._marks[number] = self._at

    def forget(self, before: int) -> None:
        """Marks with smaller numbers are not needed any more; -1: none is."""
        self._marks = {n: at for n, at in self._marks.items() if n >= before >= 0}
        self._drop(min([self._at, *self._marks.values()]))

    def has(self, mark: int) -> bool:
        """Whether :meth:`rewind` can go there."""
        return mark in self._marks

    def rewind(self, to: int) -> None:
        """The guest is back at this mark; later ones are void.  Raises ``KeyError`` when there is none."""
        self._at = self._marks[to]
        self._marks = {n: at for n, at in self._marks.items() if n <= to}

    def add(self, data: bytes) -> None:
        """The guest was given ``data``, for the first time, when nothing was left."""
        if not self._marks:
            return
        rest = memoryview(data)
        try:
            while rest:
                number, offset = divmod(self.end, CHUNK)
                piece, rest = rest[: CHUNK - offset], rest[CHUNK - offset :]
                self._keep(number, offset, piece)
                self.end += len(piece)
        except OSError as e:
            log.warning("what a guest reads cannot be kept, so that it could not go on from its last checkpoint: %s", e)
            self._marks.clear()
            self.end += CHUNK - self.end % CHUNK
            self._drop(self.end)
        self._at = self.end

    def again(self, most: int) -> bytes:
        """The next bytes of what is left, which the guest gets now."""
        number, offset = divmod(self._at, CHUNK)
        n = min(most, self.left, CHUNK - offset)
        where = self._chunks[number]
        data = bytes(where[offset : offset + n]) if isinstance(where, bytearray) else pread_all(self._file, n, where * CHUNK + offset)
        if len(data) != n:
            raise OSError(errno.EIO, "the input that was saved for a restart is incomplete")
        self._at += n
        if not self._marks:
            self._drop(self._at)
        return data

    def close(self) -> None:
        """Forget all; idempotent."""
        self._marks.clear()
        self._chunks.clear()
        self._free.clear()
        self.end = self._at = self._size = 0
        if self._file >= 0:
            os.close(self._file)
            self._file = -1

    def _keep(self, number: int, offset: int, piece: memoryview) -> None:
        if (where := self._chunks.get(number)) is None:
            where = self._chunks[number] = self._room()
        if isinstance(where, bytearray):
            where += piece
            return
        pwrite_all(self._file, piece, where * CHUNK + offset)

    def _room(self) -> bytearray | int:
        if sum(isinstance(c, bytearray) for c in self._chunks.values()) < IN_MEMORY // CHUNK:
            return bytearray()
        if self._free:
            return self._free.pop()
        if self._size * CHUNK >= MOST:
            raise OSError(f"more than {MOST >> 30} GiB since then")
        if self._file < 0:
            with tempfile.TemporaryFile(dir="/var/tmp", buffering=0) as f:
                self._file = os.dup(f.fileno())
        disk = os.fstatvfs(self._file)
        if disk.f_bavail < disk.f_blocks * SPARE:
            raise OSError(errno.ENOSPC, "the disk is nearly full")
        self._size += 1
        return self._size - 1

    def _drop(self, before: int) -> None:
        """Nobody needs what stands before this position."""
        for number in [n for n in self._chunks if (n + 1) * CHUNK <= before]:
            where = self._chunks.pop(number)
            if isinstance(where, int):
                self._free.append(where)
