"""What a guest has written since a mark, so that it can write it again without anybody at home reading it twice.  Pure.

Gigabytes may lie between two marks.  Kept are a hash of each whole block and the text of the last one: 8 bytes for 64 KiB.
"""

from __future__ import annotations

from array import array
from collections.abc import Callable

import xxhash

BLOCK = 64 << 10
"""Bytes of a block.  A difference in one that is complete is noticed at its end, and not told more exactly; a smaller one costs memory."""

_OTHER = "it writes something else"


class Delivered:
    """``on_differs(at, text)``: ``at`` bytes after the mark, or within a block from there, the guest writes something else than was
    delivered; called once after each :meth:`rewind`."""

    def __init__(self, on_differs: Callable[[int, str], None]) -> None:
        self._on_differs = on_differs
        self._dropped = 0  # blocks that no mark needs any more
        self._hashes = array("Q")
        self._last, self._filled = bytearray(BLOCK), 0  # the block that is not complete, and how much of it there is
        self.at = 0
        """Where the guest is, in bytes since the first mark."""
        self.left = 0
        """How much of what was delivered it has still to repeat."""
        self._again = bytearray()  # what it has repeated of the block in which it is
        self._marks: dict[int, tuple[int, bytes]] = {}  # position, and the text of its block before it
        self._told = False
        self._rewound = 0  # position of the mark to which the guest was put back

    @property
    def needed(self) -> bool:
        """There is a mark, or something to be repeated."""
        return bool(self._marks) or self.left > 0

    def mark(self, number: int) -> None:
        """The guest can be put back to where it is now."""
        self._marks[number] = self.at, bytes(self._again if self.left else self._last[: self._filled])

    def forget(self, before: int) -> None:
        """Marks with smaller numbers are not needed any more; -1: none is."""
        self._marks = {n: m for n, m in self._marks.items() if n >= before >= 0}
        first = min([self.at, *(at for at, _ in self._marks.values())]) // BLOCK
        if first > self._dropped:
            del self._hashes[: first - self._dropped]
            self._dropped = first

    def has(self, mark: int) -> bool:
        """Whether :meth:`rewind` can go there."""
        return mark in self._marks

    def rewind(self, to: int) -> None:
        """The guest is back at this mark; later ones are void.  Raises ``KeyError`` when there is none."""
        self._rewound, before = self._marks[to]
        self.left += self.at - self._rewound
        self.at = self._rewound
        self._again = bytearray(before)
        self._marks = {n: m for n, m in self._marks.items() if n <= to}
        self._told = False

    def write(self, data: bytes) -> bytes:
        """The guest has written ``data``: returns what of it is to be delivered."""
        if left := self.left:
            self._repeat(data[:left])
            data = data[left:]
            if not self.left:
                self._again.clear()
        self._add(data)
        return data

    def differs(self, text: str, at: int | None = None) -> None:
        """What the guest does is different, from here on or from position ``at``."""
        if not self._told:
            self._told = True
            self._on_differs((self.at if at is None else at) - self._rewound, text)

    def _add(self, data: bytes) -> None:
        self.at += len(data)
        if not self._filled and len(data) == BLOCK:
            self._hashes.append(xxhash.xxh3_64_intdigest(data))
            return
        rest = memoryview(data)  # copied: to keep what came would cost new memory for what comes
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
