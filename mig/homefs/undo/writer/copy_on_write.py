"""Saves the contents that a file had at the mark, block by block, before the guest overwrites them."""

from __future__ import annotations

from mig.homefs.undo import files
from mig.homefs.undo import records as r
from mig.homefs.undo.checksum import BLOCK
from mig.homefs.undo.writer.generation import CHUNK, INLINE, Generation
from mig.homefs.undo.writer.touched import File

AHEAD = 8 << 20
"""Maximum bytes saved at a time of a file that is overwritten sequentially.  Saving ahead pays because each save waits for the disk."""


def save(file: File, noting: Generation, fd: int, start: int, end: int) -> None:
    """Save the old contents from ``start`` to ``end`` that are not saved yet.  Raises ``OSError``."""
    end = min(end, file.size)
    if start >= end or file.saved.find(0, start // BLOCK, -(-end // BLOCK)) < 0:
        return
    with file.lock:
        first = start // BLOCK
        if first and file.saved[first - 1]:
            file.ahead = min(max(2 * file.ahead, CHUNK), AHEAD)
            end = min(max(end, start + file.ahead), file.size)
        else:
            file.ahead = 0
        if file.early is not None and start <= file.early.offsets.start < end:
            end = max(end, file.early.offsets.stop)
        with files.readable(fd) as source:
            _save(file, noting, source, first, -(-end // BLOCK))
            if file.ahead > CHUNK:
                _save_early(file, noting, source, -(-end // BLOCK))


def _save_early(file: File, noting: Generation, fd: int, block: int) -> None:
    at = block * BLOCK
    end = at + min(2 * file.ahead, AHEAD, file.size - at) // CHUNK * CHUNK
    if end > at and file.saved.find(1, block, end // BLOCK) < 0 and not files.hole(fd, at, end):
        file.early = noting.early(file.slot, fd, range(at, end, CHUNK))


def _save(file: File, noting: Generation, fd: int, first: int, end: int) -> None:
    while (first := file.saved.find(0, first, end)) >= 0:
        last = file.saved.find(1, first, end)
        last = end if last < 0 else last
        at, until = first * BLOCK, min(last * BLOCK, file.size)
        while at < until:
            if until - at > CHUNK and (hole := files.hole(fd, at, until)):
                file.noted = noting.append(r.Old(file.slot, at, hole, r.HOLE, 0))
                at += hole
            elif file.early is not None and (old := file.early.piece(at, until)):
                file.text = file.beside = noting.append(old)
                at += old.size
            elif saved := noting.append_old(file.slot, fd, at, min(CHUNK, until - at)):
                at += saved
                file.text = noting.length
                if saved > INLINE:
                    file.beside = file.text
            else:
                break  # somebody has made it shorter
        file.saved[first:last] = b"\1" * (last - first)
