"""The compressed chunks of the destination's page store.

Chunks stay compressed until they are installed, which saves a page of memory and two copies for each page if memory compresses well.

Each process has a memfd with its chunks appended in order, and a map of which chunk owns each page. A later chunk or an uncompressed
page takes pages away from an earlier chunk, and a chunk without pages is freed. :meth:`Chunks.seal` writes an index to a second memfd,
so that a replacement pager can find the chunks.
"""

from __future__ import annotations

import ctypes
import os
import struct
from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from typing import NamedTuple

from mig.kernel.fullio import pread_all, pwrite_all
from mig.memory.compression import Decompressor
from mig.memory.frames import MAX_PAYLOAD, PAGE, Codec
from mig.memory.ranges import PageMap

_BLOCK = 256 << 10  # addresses that one list of chunks is for: as long as most chunks are
_KEPT = 4  # decompressed chunks to cache, because a sequential reader needs the last one again
_FALLOC_KEEP_SIZE, _FALLOC_PUNCH_HOLE = 1, 2
_ENTRY = struct.Struct(f"<QQIIB3x{MAX_PAYLOAD // PAGE // 8}s")  # address, offset, size, length, codec, pages
_libc = ctypes.CDLL(None, use_errno=True)
_libc.fallocate64.argtypes = [ctypes.c_int, ctypes.c_int, ctypes.c_int64, ctypes.c_int64]


def punch(fd: int, start: int, end: int) -> None:
    """Free the whole pages of a file in ``[start, end)``; it keeps its size."""
    start, end = -(-start // PAGE) * PAGE, end // PAGE * PAGE
    if start < end:
        _libc.fallocate64(fd, _FALLOC_KEEP_SIZE | _FALLOC_PUNCH_HOLE, start, end - start)


def bits(first: int, last: int) -> int:
    """Return a bit mask of the pages ``first`` to ``last - 1``."""
    return (1 << last) - (1 << first)


@dataclass(eq=False)
class Chunk:
    """``length`` bytes of memory at ``addr``, compressed to ``size`` bytes at ``offset`` in the memfd.

    ``pages`` is a bit mask of the pages whose newest contents are in this chunk, lowest bit first. ``entry`` is the chunk's position in
    the index, once that is sealed.
    """

    addr: int
    length: int
    offset: int
    size: int
    codec: Codec
    pages: int
    entry: int = -1

    def within(self, start: int, end: int) -> int:
        """Return the bit mask of the chunk's pages in ``[start, end)``, including those that it no longer owns."""
        return bits((max(start, self.addr) - self.addr) // PAGE, (min(end, self.addr + self.length) - self.addr) // PAGE)


class Run(NamedTuple):
    """The pages ``[start, end)``, whose contents are in ``chunk``, or in the uncompressed store if that is None."""

    start: int
    end: int
    chunk: Chunk | None


class Chunks:
    """The compressed chunks of one process."""

    def __init__(self, file: int, index: int) -> None:
        """Take ownership of the memfds ``file`` and ``index``, and load the chunks listed in a sealed index."""
        self.file, self.index = file, index
        self._end = os.fstat(file).st_size
        self._blocks: dict[int, list[Chunk]] = {}
        self._freed = PageMap()  # of the file
        self._unpacked: dict[Chunk, bytes | bytearray | memoryview] = {}
        self._unpacker = Decompressor()
        entries = pread_all(index, os.fstat(index).st_size, 0)
        for n, (addr, offset, size, length, codec, pages) in enumerate(_ENTRY.iter_unpack(entries)):
            if number := int.from_bytes(pages, "little"):
                self._list(Chunk(addr, length, offset, size, Codec(codec), number, n))

    def add(self, addr: int, length: int, codec: Codec, payload: memoryview) -> None:
        """Store a compressed chunk that holds ``length`` bytes of memory, at most :data:`MAX_PAYLOAD`."""
        self.drop(addr, addr + length)
        chunk = Chunk(addr, length, self._end, len(payload), codec, bits(0, length // PAGE))
        while payload:
            n = os.pwrite(self.file, payload, self._end)
            payload, self._end = payload[n:], self._end + n
        self._list(chunk)

    def drop(self, start: int, end: int) -> None:
        """Discard the pages in ``[start, end)``, because they are installed or superseded."""
        for chunk in self._touched(start, end):
            chunk.pages &= ~chunk.within(start, end)
            if not chunk.pages:
                self._free(chunk)

    def runs(self, start: int, end: int) -> Iterator[Run]:
        """Yield ``[start, end)`` in order, as runs of pages that belong to one chunk or to none."""
        chunks = self._touched(start, end)
        at = start
        while at < end:
            owner = self._owner(chunks, at)
            stop = at + PAGE
            if owner is not None:  # no page has two
                its = owner.pages >> (at - owner.addr) // PAGE
                stop = min(end, at + ((~its & its + 1).bit_length() - 1) * PAGE)
            while stop < end and self._owner(chunks, stop) is owner:
                stop += PAGE
            yield Run(at, stop, owner)
            at = stop

    def around(self, addr: int) -> tuple[int, int] | None:
        """Return the address range of the chunk that owns the page at ``addr``, or None."""
        chunk = self._owner(self._touched(addr, addr + PAGE), addr)
        return (chunk.addr, chunk.addr + chunk.length) if chunk else None

    def read(self, run: Run) -> memoryview:
        """Decompress and return the contents of a run that belongs to a chunk. Raises :class:`DecompressionError`."""
        chunk = run.chunk
        assert chunk is not None
        whole = self._unpacked.get(chunk)
        if whole is None:
            packed = pread_all(self.file, chunk.size, chunk.offset)
            whole = self._unpacker.unpack(packed, chunk.codec, chunk.length)
            while len(self._unpacked) >= _KEPT:
                del self._unpacked[next(iter(self._unpacked))]
            self._unpacked[chunk] = whole
        return memoryview(whole)[run.start - chunk.addr : run.end - chunk.addr]

    def seal(self, current: PageMap) -> None:
        """Discard all pages outside ``current``, and write the index. No chunk may be added afterwards."""
        for chunk in self._all():
            kept = 0
            for p in current.within(chunk.addr, chunk.addr + chunk.length):
                kept |= chunk.within(p.start, p.end)
            chunk.pages &= kept
            if not chunk.pages:
                self._free(chunk)
        entries = bytearray()
        for n, c in enumerate(self._all()):
            entries += _ENTRY.pack(c.addr, c.offset, c.size, c.length, c.codec, c.pages.to_bytes(MAX_PAYLOAD // PAGE // 8, "little"))
            c.entry = n
        pwrite_all(self.index, entries, 0)

    def held(self) -> Iterator[tuple[int, int]]:
        """Yield the page ranges that the chunks own, in no particular order."""
        for chunk in self._all():
            first, rest = 0, chunk.pages
            while rest:
                skip = (rest & -rest).bit_length() - 1
                first, rest = first + skip, rest >> skip
                n = (~rest & (rest + 1)).bit_length() - 1
                yield chunk.addr + first * PAGE, chunk.addr + (first + n) * PAGE
                first, rest = first + n, rest >> n

    def close(self) -> None:
        """Free everything."""
        os.close(self.file)
        os.close(self.index)

    def _list(self, chunk: Chunk) -> None:
        for number in range(chunk.addr // _BLOCK, (chunk.addr + chunk.length - 1) // _BLOCK + 1):
            self._blocks.setdefault(number, []).append(chunk)

    def _touched(self, start: int, end: int) -> list[Chunk]:
        """Chunks that may have pages of ``[start, end)``."""
        numbers = range(start // _BLOCK, (end - 1) // _BLOCK + 1)
        found = (c for number in numbers for c in self._blocks.get(number, ()) if c.addr < end and start < c.addr + c.length)
        return list(dict.fromkeys(found))

    @staticmethod
    def _owner(chunks: Sequence[Chunk], addr: int) -> Chunk | None:
        for c in chunks:
            if c.addr <= addr < c.addr + c.length and c.pages >> ((addr - c.addr) // PAGE) & 1:
                return c
        return None

    def _all(self) -> list[Chunk]:
        return list(dict.fromkeys(c for chunks in self._blocks.values() for c in chunks))

    def _free(self, chunk: Chunk) -> None:
        for number in range(chunk.addr // _BLOCK, (chunk.addr + chunk.length - 1) // _BLOCK + 1):
            left = self._blocks[number]
            left.remove(chunk)
            if not left:
                del self._blocks[number]
        self._unpacked.pop(chunk, None)
        if chunk.entry >= 0:  # before its contents go
            pwrite_all(self.index, bytes(_ENTRY.size), chunk.entry * _ENTRY.size)
        # a page of the file may be that of two chunks: it goes with the second
        start, end = chunk.offset, chunk.offset + chunk.size
        self._freed.add(start, end)
        low, high = start // PAGE * PAGE, -(-end // PAGE) * PAGE
        before, behind = self._freed.within(low, start), self._freed.within(end, high)
        punch(
            self.file,
            low if before and before[-1].end == start and before[-1].start == low else start,
            high if behind and behind[0].start == end and behind[0].end == high else end,
        )
