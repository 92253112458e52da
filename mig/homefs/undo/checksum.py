"""Tells by contents whether anybody but the guest has written to the parts of a file that an undo would overwrite or cut off.

Timestamps cannot: before Linux 6.13 they advance by the tick, and a write through a mapping may not change them at all.

The checksum of a file is a sum over its blocks, to which blocks of zeros add nothing.  For each change the log adds what the guest puts
there, subtracts what it found there, and keeps the total (:class:`mig.homefs.undo.records.Contents`).  If nobody else has written, the
total is the checksum of the file now minus that of the file as the undo would leave it.  Another's write breaks that equation for good,
even if the guest overwrites it later.
"""

from __future__ import annotations

import bisect
from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass, field

import xxhash

from mig.homefs.undo import files
from mig.homefs.undo import records as r
from mig.kernel.fullio import Buffer, pread_all

BLOCK = 1 << 14
"""Bytes that are hashed, and saved, together."""
MASK = (1 << 64) - 1
_CHUNK = 1 << 20
_ZEROS = xxhash.xxh3_64_intdigest(bytes(BLOCK))


def down(offset: int) -> int:
    """Round ``offset`` down to a block boundary."""
    return offset - offset % BLOCK


def up(offset: int) -> int:
    """Round ``offset`` up to a block boundary."""
    return offset + -offset % BLOCK


def of(data: Buffer, offset: int) -> int:
    """Return the checksum of ``data`` at the block-aligned ``offset``, padded with zeros."""
    total, view = 0, memoryview(data)
    for at in range(0, len(view), BLOCK):
        block: Buffer = view[at : at + BLOCK]
        if len(block) < BLOCK:
            block = bytes(block).ljust(BLOCK, b"\0")
        total += (xxhash.xxh3_64_intdigest(block) - _ZEROS) * ((offset + at) // BLOCK * 2 + 1)
    return total


def of_file(fd: int, start: int, end: int) -> int:
    """Return the checksum of a file's range, which must start at a block boundary.  Holes are not read."""
    total = 0
    while start < end:
        if end - start > _CHUNK and (hole := down(files.hole(fd, start, end))):
            start += hole
        else:
            total += of(pread_all(fd, min(_CHUNK, end - start), start), start)
            start += _CHUNK
    return total


@dataclass
class Version:
    """What one generation has recorded about the contents of a regular file."""

    generation: int
    size: int
    """The file's size before the guest's first change in this generation."""
    left: r.Contents
    old: list[r.Old] = field(default_factory=list)
    mtime: int = 0
    """The file's mtime before that change."""
    is_write_only: bool = False
    """Whether the guest has written, and only through descriptors that cannot read."""

    @property
    def is_unwritten(self) -> bool:
        """Whether the guest is known not to have changed the contents."""
        return bool(self.left.state) and not self.old and not self.left.end and self.left.size == self.size


def is_decisive(versions: Sequence[Version]) -> bool:
    """Return whether :func:`matches` finds every write that matters: it covers all blocks, or the guest has only extended an output."""
    if not (written := [v for v in versions if not v.is_unwritten]) or versions[-1].left.end:
        return False
    if all(v.is_write_only and not v.old for v in written):
        return True
    end = down(min(v.size for v in versions))
    saved = [(down(p.offset), min(end, up(p.offset + p.size))) for v in versions for p in v.old]
    return sum(b - a for a, b in _chunks(saved)) == end


def matches(fd: int, size: int, versions: Sequence[Version], data: Callable[[int], int]) -> bool:
    """Return whether the file ``fd`` of ``size`` bytes has the contents that the guest left.

    ``versions`` is ordered oldest first; ``data`` returns the descriptor of a generation's old contents.
    """
    last = versions[-1].left
    if not min(last.size, last.next_size) <= size <= max(last.size, last.next_size):
        return False
    old = [sorted(v.old, key=lambda piece: piece.offset) for v in versions]
    ends = [[piece.offset + piece.size for piece in pieces] for pieces in old]
    shortest = min(size, *(v.size for v in versions))
    total = of_file(fd, up(shortest), min(size, last.start)) if last.end else of_file(fd, up(shortest), size)
    total += of_file(fd, max(up(shortest), last.end), size) if last.end else 0
    ranges = [(down(p.offset), up(p.offset + p.size)) for v in versions for p in v.old] + [(down(shortest), up(shortest))]
    for start, end in _chunks([*ranges, (last.start, min(last.end, up(shortest)))]):
        now = bytearray(pread_all(fd, end - start, start).ljust(end - start, b"\0"))
        then = now.copy()
        for v, pieces, its_ends in reversed(list(zip(versions, old, ends, strict=True))):
            _clear(then, start, v.size, end)
            for n in range(bisect.bisect_right(its_ends, start), len(pieces)):
                if pieces[n].offset >= end:
                    break
                a, b = max(start, pieces[n].offset), min(end, its_ends[n])
                then[a - start : b - start] = files.old_bytes(pieces[n], a, b, data(v.generation))
        _clear(now, start, last.start, last.end)  # the change that was under way may be done in part
        _clear(now, start, up(shortest), end)  # counted already
        total += of(now, start) - of(then, start)
    return (total - sum(v.left.total for v in versions)) & MASK == 0


def _clear(buffer: bytearray, offset: int, start: int, end: int) -> None:
    start, end = max(start - offset, 0), min(end - offset, len(buffer))
    if start < end:
        buffer[start:end] = bytes(end - start)


def _chunks(ranges: list[tuple[int, int]]) -> Iterator[tuple[int, int]]:
    """Yield the union of ``ranges`` in chunks of at most ``_CHUNK`` bytes."""
    done = 0
    for start, end in sorted(ranges):
        for at in range(max(start, done), end, _CHUNK):
            yield at, min(at + _CHUNK, end)
        done = max(done, end) if start < end else done
