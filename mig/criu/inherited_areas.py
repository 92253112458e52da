"""Keep a restored child from getting its parent's mapping in place of its own.

To share pages again, CRIU gives a child each private mapping of its parent that has the same addresses and file. It compares neither the
offset nor the protection. So workers that have each mapped their own part of one file would all read the parent's part. CRIU shares nothing
between processes with different programs, so such a child gets its program under another file ID.
"""

from __future__ import annotations

import copy
import mmap
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

from mig.criu import images, layout


def separate(img_dir: str) -> None:
    """Patch the images of the children that CRIU would restore wrongly."""
    img = Path(img_dir)
    if not (found := list(_children(img, lambda area: (_offset(area), area.prot, area.flags)))):
        return
    magic, files = images.read_entries(img / "files.img", layout.image("fdinfo").file_entry)
    by_id, copies = {e.id: e for e in files}, list[tuple[int, int]]()
    for number, (pid, mm_magic, mm) in enumerate(found, max(by_id) + 1):
        files.append(own := copy.deepcopy(by_id[mm.exe_file_id]))
        own.id = (own.reg if own.HasField("reg") else own.memfd).id = number
        copies.append((mm.exe_file_id, number))
        mm.exe_file_id = number
        images.write_entries(img / f"mm-{pid}.img", mm_magic, [mm])
    images.write_entries(img / "files.img", magic, files)
    _copy_remaps(img / "remap-fpath.img", copies)


def with_other_offset(img_dir: str) -> int:
    """Return the PID of a child that would read the wrong part of a file without :func:`separate`, or 0 if there is none."""
    return next((pid for pid, *_ in _children(Path(img_dir), _offset)), 0)


def _offset(area: Any) -> int:
    return 0 if area.flags & mmap.MAP_ANONYMOUS else int(area.pgoff)


def _children(img: Path, key: Callable[[Any], object]) -> Iterator[tuple[int, bytes, Any]]:
    """Yield the PID and memory image of each child that has a private mapping at its parent's addresses, but with another ``key``."""
    if len(images.of_kind(img, "mm")) < 2:
        return
    tree = images.read_entries(img / "pstree.img", layout.image("pstree").pstree_entry)[1]
    parents, seen = {e.ppid for e in tree}, dict[int, tuple[int, dict[tuple[int, int, int], object]]]()
    for e in (e for e in tree if (img / f"mm-{e.pid}.img").exists()):  # a zombie has none; parents come first
        magic, (mm,) = images.read_entries(img / f"mm-{e.pid}.img", layout.image("mm").mm_entry)
        program, theirs = seen.get(e.ppid, (0, {}))
        if mm.exe_file_id == program or e.pid in parents:
            ours = {(a.start, a.end, a.shmid): key(a) for a in mm.vmas if a.flags & mmap.MAP_PRIVATE}
            seen[e.pid] = mm.exe_file_id, ours
            if mm.exe_file_id == program and any(theirs.get(place, value) != value for place, value in ours.items()):
                yield e.pid, magic, mm


def _copy_remaps(path: Path, copies: list[tuple[int, int]]) -> None:
    """Let the new IDs of a deleted program lead to its contents too."""
    if path.exists():
        magic, remaps = images.read_entries(path, layout.image("remap_file_path").remap_file_path_entry)
        by_id = {e.orig_id: e for e in remaps}
        for old, new in (pair for pair in copies if pair[0] in by_id):
            remaps.append(copy.deepcopy(by_id[old]))
            remaps[-1].orig_id = new
        images.write_entries(path, magic, remaps)
