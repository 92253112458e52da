"""Replay of input: logs what a guest has read from a pipe since a checkpoint mark, to deliver it again after a restart.

A checkpoint mark is the position of a checkpoint in the log. The first :data:`IN_MEMORY` bytes are kept in memory, and the rest in an
unnamed temporary file. The file's space is reused when marks are discarded, because writing to new pages costs several times as much.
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
"""Bytes of each pipe's log that are kept in memory. Most guests read less between two marks, and need no file."""
MOST = 8 << 30
"""The maximum size of each pipe's log file, in bytes. Beyond it, all existing marks become invalid."""
SPARE = 0.1
"""The fraction of the log's disk that is left free for others."""


class InputLog:
    """The log of one pipe's input since the oldest checkpoint mark. Positions are in bytes since the first mark."""

    def __init__(self) -> None:
        self._chunks: dict[int, bytearray | int] = {}  # in memory, or where in the file, counted in chunks
        self._file, self._size = -1, 0
        self._free: list[int] = []
        self.end = self._at = 0
        self._marks: dict[int, int] = {}

    @property
    def left(self) -> int:
        """Bytes that remain to be replayed."""
        return self.end - self._at

    @property
    def needed(self) -> bool:
        """Whether the log has a mark, or input to replay."""
        return bool(self._marks) or self.left > 0

    @property
    def kept(self) -> int:
        """Bytes that the log occupies in memory and on disk."""
        return len(self._chunks) * CHUNK

    def mark(self, number: int) -> None:
        """Set checkpoint mark ``number`` at the guest's current position."""
        self._marks[number] = self._at

    def forget(self, before: int) -> None:
        """Discard the checkpoint marks below ``before`` (-1: all), and the input that only they need."""
        self._marks = {n: at for n, at in self._marks.items() if n >= before >= 0}
        self._drop(min([self._at, *self._marks.values()]))

    def has(self, mark: int) -> bool:
        """Return whether :meth:`rewind` can go to this mark."""
        return mark in self._marks

    def rewind(self, to: int) -> None:
        """Go back to mark ``to`` and discard later marks. Raises ``KeyError`` if there is no such mark."""
        self._at = self._marks[to]
        self._marks = {n: at for n, at in self._marks.items() if n <= to}

    def add(self, data: bytes) -> None:
        """Append input that the guest has received for the first time. No input may be left to replay."""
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
            log.warning("cannot log the guest's input, so it could not restart from its last checkpoint: %s", e)
            self._marks.clear()
            self.end += CHUNK - self.end % CHUNK
            self._drop(self.end)
        self._at = self.end

    def replay(self, most: int) -> bytes:
        """Return the next bytes to replay, at most ``most``, and advance past them."""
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
        """Discard the whole log; idempotent."""
        self._marks.clear()
        self._chunks.clear()
        self._free.clear()
        self.end = self._at = self._size = 0
        if self._file >= 0:
            os.close(self._file)
            self._file = -1

    def _keep(self, number: int, offset: int, piece: memoryview) -> None:
        if (where := self._chunks.get(number)) is None:
            where = self._chunks[number] = self._allocate()
        if isinstance(where, bytearray):
            where += piece
            return
        pwrite_all(self._file, piece, where * CHUNK + offset)

    def _allocate(self) -> bytearray | int:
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
        """Free the chunks that lie wholly before this position."""
        for number in [n for n in self._chunks if (n + 1) * CHUNK <= before]:
            where = self._chunks.pop(number)
            if isinstance(where, int):
                self._free.append(where)
