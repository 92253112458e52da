"""Adjust the images of processes that reserve far more address space than there is memory, as .NET and AddressSanitizer do.

In a lazy restore, and for memory that a child shares with its parent, CRIU first maps each private area writable. The kernel refuses that
for an area larger than its memory, unless it has ``MAP_NORESERVE``. CRIU also indexes its pages with an ``int``, and crashes at 8 TiB.
"""

from __future__ import annotations

import mmap
from pathlib import Path
from typing import Any

from mig.criu import images, layout

_LARGE, _PIECE, _ADDRESS_SPACE = 1 << 30, 1 << 42, 1 << 47
_MAP_NORESERVE = 0x4000
_PRIVATE_ANONYMOUS = mmap.MAP_PRIVATE | mmap.MAP_ANONYMOUS


def adjust(img_dir: str) -> None:
    """Rewrite the images that have such areas, so that CRIU can restore them."""
    for path in images.of_kind(img_dir, "mm"):
        magic, (mm,) = images.read_entries(path, layout.image("mm").mm_entry)
        large = [(i, a) for i, a in enumerate(mm.vmas) if a.end - a.start >= _LARGE and a.flags & _PRIVATE_ANONYMOUS == _PRIVATE_ANONYMOUS]
        is_changed = False
        for index, area in reversed(large):  # an insertion shifts the later areas
            if not area.prot & mmap.PROT_WRITE and not area.flags & _MAP_NORESERVE:
                area.flags |= _MAP_NORESERVE
                is_changed = True
            if area.start + _PIECE < area.end <= _ADDRESS_SPACE:
                _split(mm.vmas, index)
                is_changed = True
        if is_changed:
            images.write_entries(Path(path), magic, [mm])


def _split(areas: Any, index: int) -> None:
    """Replace the area at ``index`` with its pieces."""
    area = areas[index]
    for start in reversed(range(area.start + _PIECE, area.end, _PIECE)):
        piece = type(area)()
        piece.CopyFrom(area)
        piece.start, area.end = start, start
        areas.insert(index + 1, piece)
