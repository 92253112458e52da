"""What a checkpoint still lacks when its guest stands still, copied then, and sent while the guest runs on."""

from __future__ import annotations

import array
import contextlib
import ctypes
import errno
import mmap
import os
from bisect import bisect_right
from collections.abc import Iterator, Mapping, Sequence
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

from mig.kernel.libc import _libc as libc
from mig.memory.frames import Range
from mig.memory.ranges import intersect, join, subtract
from mig.memory.source.fingerprints import Fingerprints, Part
from mig.memory.source.precopy import Process, Tracker
from mig.memory.source.pusher import Served
from mig.memory.source.reader import Reader, batches

_PIECES = 1024
"""Ranges read at a time (IOV_MAX)."""
_MOST_BYTES = 8 << 20
"""Read at a time."""
_HANDS = 4
"""Threads that read."""
_GAPS = 256
"""From so many on it is quicker to look at all memory than at each of them."""
_AGAIN = 16 << 20
"""Bytes for which there is room at least, when there was not enough."""
_PART = 0.5
"""Of the memory that is free on this node, for copies."""
_MADV_POPULATE_WRITE = 23


def available() -> int:
    """Bytes of memory that this node can spare."""
    line = next(line for line in Path("/proc/meminfo").read_text().splitlines() if line.startswith("MemAvailable:"))
    return int(int(line.split()[1]) * 1024 * _PART)


class Room:
    """Memory for copies.  What is there from the start costs the guest no time."""

    def __init__(self, size: int) -> None:
        """``size``: bytes that will be wanted, about."""
        self._spare = available()
        self._parts: list[mmap.mmap] = []
        self._used = 0
        self._grow(min(size, self._spare))

    def _grow(self, size: int) -> None:
        size = -(-max(size, _AGAIN) // _AGAIN) * _AGAIN
        if size > self._spare:
            raise OSError(errno.ENOMEM, f"no memory for a copy of {size >> 20} MiB that were just written")
        self._spare -= size
        part = mmap.mmap(-1, size, flags=mmap.MAP_PRIVATE | mmap.MAP_ANONYMOUS)
        with contextlib.suppress(OSError):  # before Linux 5.14 the guest waits for it; huge pages may take seconds to be found
            part.madvise(_MADV_POPULATE_WRITE)
        self._parts.append(part)
        self._used = 0

    def has(self, size: int) -> bool:
        """Whether so many bytes are there already."""
        return bool(self._parts) and len(self._parts[-1]) - self._used >= size

    def take(self, size: int) -> memoryview:
        """So many bytes in one piece.  Raises ``OSError`` where there is no more."""
        if not self.has(size):
            self._grow(size)
        self._used += size
        return memoryview(self._parts[-1])[self._used - size : self._used]


class Copied:
    """Pages of one process, as :class:`mig.memory.source.pusher.Memory` has them.  ``bytes``: of them."""

    def __init__(self, ranges: list[tuple[int, int]]) -> None:
        """``ranges``: all that is hidden."""
        self.ranges = ranges
        self.bytes = 0
        self._starts: list[int] = []
        self._pieces: list[tuple[int, memoryview]] = []

    def _add(self, start: int, contents: memoryview) -> None:
        self._starts.append(start)
        self._pieces.append((start, contents))
        self.bytes += len(contents)

    def copy(self, pid: int, ranges: list[tuple[int, int]], room: Room) -> None:
        """Take these pages too, of a process that stands still.  Raises ``OSError`` where one cannot be read."""
        work = [(batch, room.take(sum(end - start for start, end in batch))) for batch in _wide(join(ranges))]
        if len(work) > 1:
            with ThreadPoolExecutor(min(_HANDS, len(os.sched_getaffinity(0)))) as hands:  # the guest's own CPUs are free
                list(hands.map(lambda part: _read(pid, *part), work))
        elif work:
            _read(pid, *work[0])
        for batch, to in work:
            at = 0
            for start, end in batch:
                self._add(start, to[at : at + end - start])
                at += end - start
        self._pieces.sort(key=lambda piece: piece[0])
        self._starts.sort()

    def take_over(self, other: Copied, ranges: list[tuple[int, int]]) -> list[tuple[int, int]]:
        """Begin with what ``other`` has of these pages; returns which that are."""
        for start, end in intersect(other.copied(), ranges):
            for at, contents in other.read(start, end - start):
                self._add(at, contents)
        return self.copied()

    def compare(self, pid: int, index: int, ranges: list[tuple[int, int]], room: Room, known: Fingerprints) -> list[tuple[int, int]]:
        """As :meth:`copy`, but for what is as it is known, and for zeros; returns the pages that are."""
        same, reader = [], Reader()
        for batch in batches(join(ranges)):
            read = 0
            for start, contents in reader.read(pid, batch):
                read += len(contents)
                for part, a, b in known.split(index, start, contents):
                    if part is Part.SAME:
                        same.append((start + a, start + b))
                    elif part is Part.SEND:
                        to = room.take(b - a)
                        to[:] = contents[a:b]
                        self._add(start + a, to)
            if read != sum(end - start for start, end in batch):
                raise OSError(errno.EFAULT, f"its memory at {batch[0][0]:#x} cannot be read")
        return join(same)

    def copied(self) -> list[tuple[int, int]]:
        """The pages that there are, in order."""
        return [(start, start + len(contents)) for start, contents in self._pieces]

    def has(self, start: int, end: int) -> bool:
        """Whether ``[start, end)`` is here, in one piece."""
        i = bisect_right(self._starts, start) - 1
        return i >= 0 and end <= self._starts[i] + len(self._pieces[i][1])

    def read(self, addr: int, length: int) -> Iterator[tuple[int, memoryview]]:
        """Address and contents of what is here of it, in order."""
        end = addr + length
        i = max(0, bisect_right(self._starts, addr) - 1)
        while i < len(self._pieces) and self._starts[i] < end:
            start, contents = self._pieces[i]
            a, b = max(addr, start), min(end, start + len(contents))
            if a < b:
                yield a, contents[a - start : b - start]
            i += 1


def _read(pid: int, batch: list[tuple[int, int]], to: memoryview) -> None:
    local = array.array("Q", [ctypes.addressof(ctypes.c_char.from_buffer(to)), len(to)])
    remote = array.array("Q", [x for start, end in batch for x in (start, end - start)])
    got = libc.process_vm_readv(pid, local.buffer_info()[0], 1, remote.buffer_info()[0], len(batch), 0)
    if got != len(to):
        raise OSError(ctypes.get_errno() if got < 0 else errno.EFAULT, f"its memory at {batch[0][0]:#x} cannot be read")


def _wide(ranges: list[tuple[int, int]]) -> Iterator[list[tuple[int, int]]]:
    out: list[tuple[int, int]] = []
    size = 0
    for start, end in ranges:
        for a in range(start, end, _MOST_BYTES):
            b = min(end, a + _MOST_BYTES)
            if out and (len(out) == _PIECES or size + b - a > _MOST_BYTES):
                yield out
                out, size = [], 0
            out.append((a, b))
            size += b - a
    if out:
        yield out


def copy_ahead(tracker: Tracker, room: Room) -> dict[int, Copied]:
    """The processes stand still, and CRIU is at work on them: what the store lacks as far as that is known, by their indices.

    What CRIU or a signal writes meanwhile is seen, and left to :func:`copy`, as is all that fails here.
    """
    out = {}
    with contextlib.suppress(OSError):
        for p in tracker.behind():
            if room.has(sum(end - start for start, end in p.ranges)):
                copied = Copied([])
                copied.copy(p.pid, p.ranges, room)
                out[p.index] = copied
    return out


def copy(
    processes: Sequence[Process], tracker: Tracker, memories: Mapping[int, Served], room: Room | None, ahead: Mapping[int, Copied]
) -> tuple[dict[int, Copied], list[Range]]:
    """The processes stand still: what the store lacks of them, by their indices, and what it has as it is now.  Raises ``OSError``.

    ``ahead``: what :func:`copy_ahead` has taken in the same pause.
    """
    room, current = room or Room(0), list[Range]()
    out = {}
    for p in processes:
        memory, copied = memories[p.index], Copied(p.ranges)
        unwritten = tracker.unwritten(p)  # once: each look at a GiB takes milliseconds
        had = intersect(unwritten, tracker.stored(p.index))
        current += (Range(p.index, a, b) for a, b in had)
        if (early := ahead.get(p.index)) is not None:
            had += copied.take_over(early, unwritten)
        gaps = subtract(p.ranges, had)
        full = [piece for start, end in (gaps if len(gaps) < _GAPS else p.ranges) for piece in memory.contents(start, end)]
        if had or room.has(sum(end - start for start, end in full)):
            copied.copy(p.pid, subtract(full, had), room)
        else:  # nobody has watched it, or all of it is written all the time
            current += (Range(p.index, a, b) for a, b in copied.compare(p.pid, p.index, full, room, tracker.known))
        out[p.index] = copied
    return out, current
