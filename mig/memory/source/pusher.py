"""What goes over one push connection: chunks of a frozen tree's memory, each page sent, or only told of where that is enough."""

from __future__ import annotations

import contextlib
import errno
import os
import sys
from collections.abc import Iterable, Iterator, Mapping, Sequence
from typing import Protocol

from mig.kernel import pagemap
from mig.memory import frames
from mig.memory.frames import CHUNK, PAGE, Kind, Range
from mig.memory.ranges import intersect, subtract
from mig.memory.source.fingerprints import Fingerprints, Part
from mig.memory.source.sender import Sender

SPARSE = 2
"""A chunk that lies within so many times its size is read as one: pages in between are compared as well, which costs less than a read for
each piece."""
_NOTES = 16 << 10
"""Bytes of frames without contents that are sent together."""


class MemoryLost(Exception):
    """The process whose memory we serve is gone."""


class Readable(Protocol):
    """One process's memory, or some of it."""

    def has(self, start: int, end: int) -> bool: ...
    def read(self, addr: int, length: int) -> Iterator[tuple[int, bytes | memoryview]]: ...


class Served(Readable, Protocol):
    """All that the images of one process lack: ``ranges``."""

    ranges: list[tuple[int, int]]

    def contents(self, start: int, end: int) -> Iterable[tuple[int, int]]:
        """The pages there that hold something, in order."""


class Memory:
    """One process's: descriptors of its mem and pagemap, the hidden ranges, and pages as they were before its exit changed them."""

    def __init__(self, mem: int, maps: int, ranges: list[tuple[int, int]], saved: dict[int, bytes]) -> None:
        self.mem, self.maps, self.ranges, self.saved = mem, maps, ranges, saved

    def has(self, start: int, end: int) -> bool:
        """Whether ``[start, end)`` lies in one of the hidden ranges."""
        return any(a <= start and end <= b for a, b in self.ranges)

    def contents(self, start: int, end: int) -> Iterable[tuple[int, int]]:
        """As :meth:`Served.contents`.  Raises :class:`MemoryLost`."""
        with contextlib.suppress(ProcessLookupError):
            found = list(pagemap.contents(self.maps, start, end))
            if os.pread(self.maps, 8, 0):  # afterwards: without PAGEMAP_SCAN an address space that is gone looks empty
                return found
        raise MemoryLost(f"its memory is gone ({end - start} bytes at {start:#x})")

    def read(self, addr: int, length: int) -> Iterator[tuple[int, bytes]]:
        """Address and contents of all that can be read there, in order.  Raises :class:`MemoryLost`.

        Left out are guard pages, and pages that are damaged: whoever touches one is sent a signal, here as on the other node.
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
        """Whether a mark stands there for a page, or one in swap cannot be had back.  In memory that is lost there is neither."""
        entry = os.pread(self.maps, 8, addr // PAGE * 8)
        return len(entry) == 8 and bool(int.from_bytes(entry, sys.byteorder) & pagemap.IN_SWAP)

    def close(self) -> None:
        """Let go."""
        os.close(self.mem)
        os.close(self.maps)


class Pusher:
    """``known``: what was sent to the destination's store on this connection.  ``bytes``, ``zeros``: sent, and told to hold nothing.
    ``marks``: the destination can make a page as damaged as it is here."""

    def __init__(self, sender: Sender, known: Fingerprints, memories: Mapping[int, Readable], *, marks: bool = False) -> None:
        self.sender, self.known, self.memories, self.marks = sender, known, memories, marks
        self.bytes = self.zeros = 0
        self._notes = bytearray()

    def note(self, kind: Kind, index: int = 0, start: int = 0, end: int = 0) -> None:
        """Tell of pages without their contents, at the next :meth:`flush` or soon.  Raises ``OSError``."""
        if kind is Kind.ZERO:
            self.zeros += end - start
        self._notes += frames.note(kind, index, start, end)
        if len(self._notes) >= _NOTES:
            self.flush()

    def flush(self) -> None:
        """Send what was noted.  Raises ``OSError``."""
        if self._notes:
            self.sender.sock.sendall(self._notes)
            self._notes.clear()

    def send(self, chunk: Sequence[Range]) -> bool:
        """Pages of one process, in order; whether any contents had to be sent.  Raises ``OSError``, :class:`MemoryLost`."""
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
            for at in range(x, y, CHUNK):
                self.bytes += self.sender.send(Kind.DATA, index, at, memoryview(contents)[at - a : min(at + CHUNK, y) - a])
                sent = True
        return sent

    def _tell_damaged(self, index: int, ranges: list[tuple[int, int]]) -> None:
        if not self.marks:
            raise MemoryLost(f"the page at {ranges[0][0]:#x} is damaged, and the other node cannot mark one as such (Linux 6.6)")
        for start, end in ranges:
            self.note(Kind.DAMAGED, index, start, end)
        self.flush()
