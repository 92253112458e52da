"""The last step of an incremental checkpoint: copy the remaining dirty pages while the guest is frozen, to send them after it resumes."""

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
"""The maximum number of bytes read at a time."""
_THREADS = 4
"""The maximum number of reader threads."""
_GAPS = 256
"""The number of gaps from which one scan of all memory is faster than a scan of each gap."""
_GROWTH = 16 << 20
"""The granularity, in bytes, with which the copy buffer grows."""
_PART = 0.5
"""The fraction of this node's available memory that copies may use."""
_MADV_POPULATE_WRITE = 23


def available() -> int:
    """Bytes of memory that this node can spare."""
    line = next(line for line in Path("/proc/meminfo").read_text().splitlines() if line.startswith("MemAvailable:"))
    return int(int(line.split()[1]) * 1024 * _PART)


class CopyBuffer:
    """A buffer for page copies. It is allocated in advance, so that the frozen guest does not wait for that."""

    def __init__(self, size: int) -> None:
        """Preallocate about ``size`` bytes."""
        self._spare = available()
        self._parts: list[mmap.mmap] = []
        self._used = 0
        self._grow(min(size, self._spare))

    def _grow(self, size: int) -> None:
        size = -(-max(size, _GROWTH) // _GROWTH) * _GROWTH
        if size > self._spare:
            raise OSError(errno.ENOMEM, f"no memory for a copy of {size >> 20} MiB that were just written")
        self._spare -= size
        part = mmap.mmap(-1, size, flags=mmap.MAP_PRIVATE | mmap.MAP_ANONYMOUS)
        with contextlib.suppress(OSError):  # before Linux 5.14 the guest waits for it; huge pages may take seconds to be found
            part.madvise(_MADV_POPULATE_WRITE)
        self._parts.append(part)
        self._used = 0

    def has(self, size: int) -> bool:
        """Return whether ``size`` contiguous bytes are already allocated."""
        return bool(self._parts) and len(self._parts[-1]) - self._used >= size

    def take(self, size: int) -> memoryview:
        """Return ``size`` contiguous bytes, growing the buffer if needed. Raises ``OSError`` if the node cannot spare them."""
        if not self.has(size):
            self._grow(size)
        self._used += size
        return memoryview(self._parts[-1])[self._used - size : self._used]


class PageCopy:
    """A copy of some pages of one process, readable like :class:`mig.memory.source.pusher.Memory`. ``bytes`` is their total size."""

    def __init__(self, ranges: list[tuple[int, int]]) -> None:
        """Start empty. ``ranges`` is all of the process's memory that is hidden from CRIU."""
        self.ranges = ranges
        self.bytes = 0
        self._starts: list[int] = []
        self._pieces: list[tuple[int, memoryview]] = []

    def _add(self, start: int, contents: memoryview) -> None:
        self._starts.append(start)
        self._pieces.append((start, contents))
        self.bytes += len(contents)

    def copy(self, pid: int, ranges: list[tuple[int, int]], room: CopyBuffer) -> None:
        """Add copies of these pages of a frozen process. Raises ``OSError`` if a page cannot be read."""
        work = [(batch, room.take(sum(end - start for start, end in batch))) for batch in _wide(join(ranges))]
        if len(work) > 1:
            with ThreadPoolExecutor(min(_THREADS, len(os.sched_getaffinity(0)))) as pool:  # the guest's own CPUs are free
                list(pool.map(lambda part: _read(pid, *part), work))
        elif work:
            _read(pid, *work[0])
        for batch, to in work:
            at = 0
            for start, end in batch:
                self._add(start, to[at : at + end - start])
                at += end - start
        self._pieces.sort(key=lambda piece: piece[0])
        self._starts.sort()

    def take_over(self, other: PageCopy, ranges: list[tuple[int, int]]) -> list[tuple[int, int]]:
        """Adopt the copies that ``other`` has of the pages in ``ranges``, and return the ranges adopted."""
        for start, end in intersect(other.copied(), ranges):
            for at, contents in other.read(start, end - start):
                self._add(at, contents)
        return self.copied()

    def compare(self, pid: int, index: int, ranges: list[tuple[int, int]], room: CopyBuffer, known: Fingerprints) -> list[tuple[int, int]]:
        """Copy these pages, except zero pages and those that match their fingerprint in ``known``. Return the matching ranges."""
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
        """Return the copied ranges, in order."""
        return [(start, start + len(contents)) for start, contents in self._pieces]

    def has(self, start: int, end: int) -> bool:
        """Return whether ``[start, end)`` was copied as one contiguous piece."""
        i = bisect_right(self._starts, start) - 1
        return i >= 0 and end <= self._starts[i] + len(self._pieces[i][1])

    def read(self, addr: int, length: int) -> Iterator[tuple[int, memoryview]]:
        """Yield address and contents of the copied parts of this range, in order."""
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


def copy_ahead(tracker: Tracker, room: CopyBuffer) -> dict[int, PageCopy]:
    """Copy the known dirty pages of the frozen processes while CRIU dumps them; return the copies by process index.

    Pages that CRIU or a signal dirties meanwhile are tracked and left to :func:`copy`, as is anything that fails here.
    """
    out = {}
    with contextlib.suppress(OSError):
        for p in tracker.behind():
            if room.has(sum(end - start for start, end in p.ranges)):
                copied = PageCopy([])
                copied.copy(p.pid, p.ranges, room)
                out[p.index] = copied
    return out


def copy(
    processes: Sequence[Process], tracker: Tracker, memories: Mapping[int, Served], room: CopyBuffer | None, ahead: Mapping[int, PageCopy]
) -> tuple[dict[int, PageCopy], list[Range]]:
    """Copy all pages of the frozen processes that the page store lacks. Raises ``OSError``.

    Returns the copies by process index, and the ranges that are current in the store. ``ahead`` is the result of :func:`copy_ahead` in
    the same pause.
    """
    room, current = room or CopyBuffer(0), list[Range]()
    out = {}
    for p in processes:
        memory, copied = memories[p.index], PageCopy(p.ranges)
        unwritten = tracker.unwritten(p)  # once: each look at a GiB takes milliseconds
        had = intersect(unwritten, tracker.stored(p.index))
        current += (Range(p.index, a, b) for a, b in had)
        if (early := ahead.get(p.index)) is not None:
            had += copied.take_over(early, unwritten)
        gaps = subtract(p.ranges, had)
        full = [piece for start, end in (gaps if len(gaps) < _GAPS else p.ranges) for piece in memory.contents(start, end)]
        if had or room.has(sum(end - start for start, end in full)):
            copied.copy(p.pid, subtract(full, had), room)
        else:  # the process was not tracked, or it dirties all its memory constantly
            current += (Range(p.index, a, b) for a, b in copied.compare(p.pid, p.index, full, room, tracker.known))
        out[p.index] = copied
    return out, current
