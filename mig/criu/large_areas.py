"""Adjust the images of processes that reserve far more address space than there is memory, as .NET and AddressSanitizer do.

In a lazy restore, and for memory that a child shares with its parent, CRIU first maps each private area writable. The kernel refuses that
for an area larger than its memory, unless it has ``MAP_NORESERVE``. CRIU also indexes its pages with an ``int``, and crashes at 8 TiB.
"""

from __future__ import annotations

import mmap
from pathlib import Path
from typing import Any

from mig.criu import images, layout

_LARGE, _PIECE = 1 << 30, 1 << 42
_MAP_NORESERVE = 0x4000
_PRIVATE_ANONYMOUS = mmap.MAP_PRIVATE | mmap.MAP_ANONYMOUS


def adjust(img_dir: str) -> None:
    """Rewrite the images that have such areas, so that CRIU can restore them."""
    for path in images.of_kind(img_dir, "mm"):
        magic, (mm,) = images.read_entries(path, layout.image("mm").mm_entry)
        large = [a for a in mm.vmas if a.end - a.start >= _LARGE and a.flags & _PRIVATE_ANONYMOUS == _PRIVATE_ANONYMOUS]
        reserved = [a for a in large if not a.prot & mmap.PROT_WRITE and not a.flags & _MAP_NORESERVE]
        too_large = [a for a in large if a.end - a.start > _PIECE]
        for area in reserved:
            area.flags |= _MAP_NORESERVE
        for area in too_large:
            _split(mm, area)
        if too_large:
            mm.vmas.sort(key=lambda area: area.start)
        if reserved or too_large:
            images.write_entries(Path(path), magic, [mm])


def _split(mm: Any, area: Any) -> None:
    """Shorten ``area`` to one piece, and append the others to the areas of ``mm``."""
    for start in range(area.start + _PIECE, area.end, _PIECE):
        piece = mm.vmas.add()
        piece.CopyFrom(area)
        piece.start, piece.end = start, min(start + _PIECE, area.end)
    area.end = area.start + _PIECE
