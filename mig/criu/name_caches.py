"""Replace the mapped caches of a name service (:mod:`mig.name_service`) in the images by private memory that their client abandons.

The guest would otherwise return home at its next lookup, and its checkpoints would depend on files that change all the time.
"""

from __future__ import annotations

import mmap
import os
from collections.abc import Collection, Iterable, Mapping
from pathlib import Path
from typing import Any

from mig import name_service
from mig.criu import images, layout, unlinked
from mig.kernel import procfs
from mig.kernel.fullio import pread_all, pwrite_all

_ANONYMOUS = 1 | 1 << 9  # CRIU's VMA_AREA_REGULAR and VMA_ANON_PRIVATE
_CHUNK = 4 << 20


def among(mappings: Iterable[procfs.Mapping]) -> list[procfs.Mapping]:
    """Return the mappings that a client has of such caches."""
    return [m for m in mappings if m.perms == "r--s" and not m.offset and name_service.is_cache(m.path)]


def detach(img: Path, caches: Mapping[int, list[procfs.Mapping]], targets: procfs.Targets) -> None:
    """Patch the images of the processes that have mapped ``caches``. Their descriptors of those files lead to /dev/null afterwards."""
    mapped, held = set[int](), set[int]()
    for pid in filter(caches.get, caches):
        mapped |= _make_anonymous(img, pid, caches[pid])
        ids, paths = images.descriptors(img, pid), {m.path for m in caches[pid]}
        held.update(ids[fd] for fd, path in targets.get(pid, {}).items() if path in paths and fd in ids)
    if not mapped:
        return
    magic, files = images.read_entries(img / "files.img", layout.image("fdinfo").file_entry)
    for e in files:
        if e.id in held:
            _lead_to_null(e.reg)
    unused = mapped - images.held_files(img) - _mapped_files(img)
    images.write_entries(img / "files.img", magic, [e for e in files if e.id not in unused])
    _drop_ghosts(img, unused | held)


def _make_anonymous(img: Path, pid: int, caches: list[procfs.Mapping]) -> set[int]:
    """Replace these mappings of a process, and return CRIU's IDs of their files."""
    magic, (mm,) = images.read_entries(path := img / f"mm-{pid}.img", layout.image("mm").mm_entry)
    paths, ids = {m.start: m.path for m in caches}, set()
    for area in mm.vmas:
        if area.start in paths:
            ids.add(area.shmid)
            area.status, area.flags, area.shmid = _ANONYMOUS, mmap.MAP_PRIVATE | mmap.MAP_ANONYMOUS, 0
            area.ClearField("fdflags")
            if page := name_service.invalid_cache(paths[area.start]):
                _insert_page(img, pid, area.start, page)
    images.write_entries(path, magic, [mm])
    return ids


def _insert_page(img: Path, pid: int, address: int, page: bytes) -> None:
    """Add a page to the images of a process. They are in the order of addresses."""
    number, entries = images.read_page_map(path := img / f"pagemap-{pid}.img")
    before = [e for e in entries if e.vaddr < address]
    at = mmap.PAGESIZE * sum(e.nr_pages for e in before if e.flags & images.PE_PRESENT)
    fd = os.open(img / f"pages-{number}.img", os.O_RDWR | os.O_CLOEXEC)
    try:
        for end in range(os.fstat(fd).st_size, at, -_CHUNK):
            start = max(at, end - _CHUNK)
            pwrite_all(fd, pread_all(fd, end - start, start), start + len(page))
        pwrite_all(fd, page, at)
    finally:
        os.close(fd)
    images.write_page_map(path, [*before, images.present(address, 1), *entries[len(before) :]])


def _lead_to_null(reg: Any) -> None:
    reg.name, reg.pos = "/dev/null", 0
    for field in ("size", "mode", "mnt_id"):
        reg.ClearField(field)


def _mapped_files(img: Path) -> set[int]:
    mms = (mm for path in images.of_kind(img, "mm") for mm in images.read_entries(path, layout.image("mm").mm_entry)[1])
    return {area.shmid for mm in mms for area in mm.vmas if area.HasField("fdflags")}


def _drop_ghosts(img: Path, files: Collection[int]) -> None:
    """Remove the saved contents of those ``files`` that were deleted, as a cache is when its daemon restarts."""
    ghosts = unlinked.ghosts(img)
    if dropped := ghosts.keys() & files:
        magic, remaps = images.read_entries(img / "remap-fpath.img", layout.image("remap_file_path").remap_file_path_entry)
        images.write_entries(img / "remap-fpath.img", magic, [e for e in remaps if e.orig_id not in dropped])
        for number in {ghosts[file] for file in dropped} - {number for file, number in ghosts.items() if file not in dropped}:
            (img / layout.DELETED.format(number)).unlink()
