"""Output deduplication: drops the output that a guest repeats after a restart from a checkpoint, and verifies it. No I/O.

Gigabytes may lie between two checkpoint marks (the positions of checkpoints in the stream). So only a hash of each complete block is
kept, 8 bytes for 64 KiB, and the contents of the last block.
"""

from __future__ import annotations

from array import array
from collections.abc import Callable

import xxhash

BLOCK = 64 << 10
"""The block size in bytes. A difference in a complete block is detected only at the block's end; smaller blocks cost more memory."""

_OTHER = "it writes something else"


class OutputDedup:
    """The hashes of the output that one channel has delivered since the oldest checkpoint mark.

    ``on_differs(at, text)`` is called at most once after each :meth:`rewind`, if the repeated output differs ``at`` bytes after the
    mark, or within one block from there.
    """

    def __init__(self, on_differs: Callable[[int, str], None]) -> None:
        self._on_differs = on_differs
        self._dropped = 0  # blocks that no mark needs any more
        self._hashes = array("Q")
        self._last, self._filled = bytearray(BLOCK), 0  # the block that is not complete, and how much of it there is
        self.at = 0
        """The guest's position in its output, in bytes since the first mark."""
        self.left = 0
        """Bytes of delivered output that the guest has yet to repeat."""
        self._again = bytearray()  # what it has repeated of the block in which it is
        self._marks: dict[int, tuple[int, bytes]] = {}  # position, and the text of its block before it
        self._reported = False
        self._rewound = 0  # position of the mark to which the guest was put back

    @property
    def needed(self) -> bool:
        """Whether there is a mark, or output to be repeated."""
        return bool(self._marks) or self.left > 0

    def mark(self, number: int) -> None:
        """Set checkpoint mark ``number`` at the guest's current position."""
        self._marks[number] = self.at, bytes(self._again if self.left else self._last[: self._filled])

    def forget(self, before: int) -> None:
        """Discard the checkpoint marks below ``before``; -1 discards all."""
        self._marks = {n: m for n, m in self._marks.items() if n >= before >= 0}
        first = min([self.at, *(at for at, _ in self._marks.values())]) // BLOCK
        if first > self._dropped:
            del self._hashes[: first - self._dropped]
            self._dropped = first

    def has(self, mark: int) -> bool:
        """Return whether :meth:`rewind` can go to this mark."""
        return mark in self._marks

    def rewind(self, to: int) -> None:
        """Go back to mark ``to`` and discard later marks. Raises ``KeyError`` if there is no such mark."""
        self._rewound, before = self._marks[to]
        self.left += self.at - self._rewound
        self.at = self._rewound
        self._again = bytearray(before)
        self._marks = {n: m for n, m in self._marks.items() if n <= to}
        self._reported = False

    def write(self, data: bytes) -> bytes:
        """Account for the guest's output ``data``, and return the part that is new and must be delivered."""
        if left := self.left:
            self._repeat(data[:left])
            data = data[left:]
            if not self.left:
                self._again.clear()
        self._add(data)
        return data

    def differs(self, text: str, at: int | None = None) -> None:
        """Report, once, that the guest diverges from its earlier run at position ``at`` (default: the current one)."""
        if not self._reported:
            self._reported = True
            self._on_differs((self.at if at is None else at) - self._rewound, text)

    def _add(self, data: bytes) -> None:
        self.at += len(data)
        if not self._filled and len(data) == BLOCK:
            self._hashes.append(xxhash.xxh3_64_intdigest(data))
            return
        rest = memoryview(data)  # copied, because holding on to the received buffer would force new allocations
        while rest:
            end = min(BLOCK, self._filled + len(rest))
            n = end - self._filled
            self._last[self._filled : end] = rest[:n]
            self._filled, rest = end % BLOCK, rest[n:]
            if end == BLOCK:
                self._hashes.append(xxhash.xxh3_64_intdigest(self._last))

    def _repeat(self, data: bytes) -> None:
        while data:
            before = len(self._again)
            piece, data = data[: BLOCK - before], data[BLOCK - before :]
            self._again += piece
            number = self.at // BLOCK - self._dropped
            if number == len(self._hashes):
                if (then := self._last[before : before + len(piece)]) != piece:
                    self.differs(_OTHER, self.at + next(i for i, b in enumerate(piece) if b != then[i]))
            elif len(self._again) == BLOCK and self._hashes[number] != xxhash.xxh3_64_intdigest(self._again):
                self.differs(_OTHER, max(self._rewound, self.at - before))
            self.at += len(piece)
            self.left -= len(piece)
            if len(self._again) == BLOCK:
                self._again.clear()
