"""Send a frozen process tree's memory over one push connection. Zero pages and pages in the page store are only announced."""

from __future__ import annotations

import contextlib
import errno
import os
import sys
from collections.abc import Iterable, Iterator, Mapping, Sequence
from typing import Protocol

from mig.kernel import pagemap
from mig.memory import frames
from mig.memory.frames import PAGE, Kind, Range
from mig.memory.ranges import intersect, subtract
from mig.memory.source.fingerprints import Fingerprints, Part
from mig.memory.source.sender import Sender

SPARSE = 2
"""A chunk whose pieces span at most this many times its size is read as one range, which is cheaper than one read for each piece."""
_FRAME = 256 << 10
"""The most bytes of memory in one frame. The pager serves no fault while it installs them."""
_NOTES = 16 << 10
"""Bytes of frames without contents that are sent together."""


class MemoryLost(Exception):
    """The memory being served can no longer be read, usually because its process is gone."""


class Readable(Protocol):
    """Readable memory of one process, whole or in part."""

    def has(self, start: int, end: int) -> bool: ...
    def read(self, addr: int, length: int) -> Iterator[tuple[int, bytes | memoryview]]: ...


class Served(Readable, Protocol):
    """The memory of one process that its images omit, namely ``ranges``."""

    ranges: list[tuple[int, int]]

    def contents(self, start: int, end: int) -> Iterable[tuple[int, int]]:
        """Return the populated ranges in ``[start, end)``, in order."""


class Memory:
    """The hidden memory of one frozen process, read through descriptors of its ``mem`` and ``pagemap``.

    ``saved`` overrides pages with the contents that they had before the process's exit changed them.
    """

    def __init__(self, mem: int, maps: int, ranges: list[tuple[int, int]], saved: dict[int, bytes]) -> None:
        self.mem, self.maps, self.ranges, self.saved = mem, maps, ranges, saved

    def has(self, start: int, end: int) -> bool:
        """Whether ``[start, end)`` lies in one of the hidden ranges."""
        return any(a <= start and end <= b for a, b in self.ranges)

    def contents(self, start: int, end: int) -> Iterable[tuple[int, int]]:
        """Return the populated ranges in ``[start, end)``, in order. Raises :class:`MemoryLost`."""
        with contextlib.suppress(ProcessLookupError):
            found = list(pagemap.contents(self.maps, start, end))
            if os.pread(self.maps, 8, 0):  # afterwards: without PAGEMAP_SCAN an address space that is gone looks empty
                return found
        raise MemoryLost(f"its memory is gone ({end - start} bytes at {start:#x})")

    def read(self, addr: int, length: int) -> Iterator[tuple[int, bytes]]:
        """Yield address and contents of the readable parts of this range, in order. Raises :class:`MemoryLost`.

        Guard pages and poisoned pages are skipped: touching one raises a signal, on this node as on the other.
        """
        end = addr + length
        while addr < end:
            try:
                b = os.pread(self.mem, end - addr, addr)
            except OSError as e:
                if e.errno != errno.EIO or not self._marked(addr):
                    raise MemoryLost(f"{end - addr} bytes at {addr:#x} cannot be read: {e}") from e
                addr += PAGE
                continue
            if not b:
                raise MemoryLost(f"its memory is gone ({end - addr} bytes at {addr:#x})")
            for at, page in self.saved.items():
                if addr <= at < addr + len(b):
                    b = b[: at - addr] + page + b[at - addr + PAGE :]
            yield addr, b
            addr += len(b)

    def _marked(self, addr: int) -> bool:
        """Return whether the page has a guard or poison marker or an unreadable swap entry. A vanished address space has none of these."""
        entry = os.pread(self.maps, 8, addr // PAGE * 8)
        return len(entry) == 8 and bool(int.from_bytes(entry, sys.byteorder) & pagemap.IN_SWAP)

    def close(self) -> None:
        """Close both descriptors, which releases the address space."""
        os.close(self.mem)
        os.close(self.maps)


class Pusher:
    """The sender of post-copy pages on one connection.

    ``known`` has the fingerprints of what this connection put in the page store. ``marks`` says whether the destination can poison
    pages. ``bytes`` counts memory sent, and ``zeros`` memory announced as zero.
    """

    def __init__(self, sender: Sender, known: Fingerprints, memories: Mapping[int, Readable], *, marks: bool = False) -> None:
        self.sender, self.known, self.memories, self.marks = sender, known, memories, marks
        self.bytes = self.zeros = 0
        self._notes = bytearray()

    def note(self, kind: Kind, index: int = 0, start: int = 0, end: int = 0) -> None:
        """Queue a payload-free frame about these pages, to be sent by the next :meth:`flush` at the latest. Raises ``OSError``."""
        if kind is Kind.ZERO:
            self.zeros += end - start
        self._notes += frames.note(kind, index, start, end)
        if len(self._notes) >= _NOTES:
            self.flush()

    def flush(self) -> None:
        """Send the queued payload-free frames. Raises ``OSError``."""
        if self._notes:
            self.sender.sock.sendall(self._notes)
            self._notes.clear()

    def send(self, chunk: Sequence[Range]) -> bool:
        """Send a chunk of sorted ranges of one process; return whether any contents were needed. Raises ``OSError``,
        :class:`MemoryLost`.
        """
        index, pieces = chunk[0].process, [(r.start, r.end) for r in chunk]
        memory = self.memories[index]
        start, end = pieces[0][0], pieces[-1][1]
        together = end - start <= SPARSE * sum(b - a for a, b in pieces) and memory.has(start, end)
        sent = False
        had: list[tuple[int, int]] = []
        for a, b in ((start, end),) if together else pieces:
            for at, contents in memory.read(a, b - a):
                sent |= self._send(index, at, contents, pieces)
                had.append((at, at + len(contents)))
        if damaged := subtract(pieces, had):
            self._tell_damaged(index, damaged)
        return sent

    def _send(self, index: int, a: int, contents: bytes | memoryview, pieces: list[tuple[int, int]]) -> bool:
        found: dict[Part, list[tuple[int, int]]] = {part: [] for part in Part}
        for part, x, y in self.known.split(index, a, contents):
            found[part].append((a + x, a + y))
        for x, y in found[Part.SAME]:  # what lies between the pieces is told once more
            self.note(Kind.STORED, index, x, y)
        for x, y in intersect(found[Part.ZERO], pieces):
            self.note(Kind.ZERO, index, x, y)
        self.flush()
        sent = False
        for x, y in intersect(found[Part.SEND], pieces):
            for at in range(x, y, _FRAME):
                self.bytes += self.sender.send(Kind.DATA, index, at, memoryview(contents)[at - a : min(at + _FRAME, y) - a])
                sent = True
        return sent

    def _tell_damaged(self, index: int, ranges: list[tuple[int, int]]) -> None:
        if not self.marks:
            raise MemoryLost(f"the page at {ranges[0][0]:#x} is damaged, and the other node cannot mark one as such (Linux 6.6)")
        for start, end in ranges:
            self.note(Kind.DAMAGED, index, start, end)
        self.flush()
