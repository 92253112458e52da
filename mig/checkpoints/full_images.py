"""Merge an incremental checkpoint's memory back into CRIU's images for a restore.  The merge is streamed, not written to disk."""

from __future__ import annotations

from collections.abc import Iterator
from pathlib import Path

from mig.criu import images
from mig.memory.checkpoint_pages import BATCH, Damaged, Memory
from mig.memory.frames import PAGE

_WIDEST = 64 << 20
"""Maximum bytes in one pagemap entry, as in CRIU."""


class MergedPages:
    """The contents of a ``pages-*.img``: CRIU's own pages merged with those of ``memory`` in address order.

    Each of ``pieces`` says whether it is in the memory of process ``pid`` rather than in the file ``own``, and its start and end there.
    """

    def __init__(self, own: Path, memory: Memory, pid: int, pieces: list[tuple[bool, int, int]]) -> None:
        self.own, self.memory, self.pid, self.pieces = own, memory, pid, pieces
        self.size = sum(end - start for _, start, end in pieces)

    def __iter__(self) -> Iterator[bytes]:
        """Yield the contents about 1 MiB at a time.  Blocks; raises ``OSError`` and :class:`mig.memory.checkpoint_pages.Damaged`."""
        out = bytearray()
        for part in self._parts():
            out += part
            if len(out) >= BATCH:
                yield bytes(out)
                out.clear()
        if out:
            yield bytes(out)

    def _parts(self) -> Iterator[bytes]:
        with open(self.own, "rb") as f:
            for apart, start, end in self.pieces:
                if apart:
                    yield from (contents for _, contents in self.memory.read(self.pid, start, end))
                    continue
                f.seek(start)
                for at in range(start, end, BATCH):
                    size = min(BATCH, end - at)
                    if len(contents := f.read(size)) < size:
                        raise Damaged(f"{self.own} is truncated")
                    yield contents


def merge_memory(img: Path, memory: Memory) -> dict[str, MergedPages]:
    """Add the ranges of ``memory`` to the pagemaps in ``img``, and return the new contents for each pages image, by file name."""
    out = {}
    for pid, ranges in memory.ranges.items():
        path = img / f"pagemap-{pid}.img"
        number, entries = images.read_page_map(path)
        places, at = [], 0
        for e in entries:
            size = e.nr_pages * PAGE if e.flags & images.PE_PRESENT else 0
            places.append((e.vaddr, e, (False, at, at + size)))
            at += size
        for start, end in ranges:
            for a in range(start, end, _WIDEST):
                b = min(end, a + _WIDEST)
                places.append((a, images.present(a, (b - a) // PAGE), (True, a, b)))
        places.sort(key=lambda p: p[0])
        images.write_page_map(path, [e for _, e, _ in places])
        name = f"pages-{number}.img"
        out[name] = MergedPages(img / name, memory, pid, [piece for _, _, piece in places if piece[1] < piece[2]])
    return out
