"""Unlinked files of ``/dev/shm``, which are shared memory that only their holders can reach.

CRIU restores such a file by creating it under its old name and unlinking it again.  On a host ``/dev/shm`` is home's, so the contents would
be written to home in the pause, and again whenever they are dirty.  A cell on a host therefore restores them in :data:`CELL_SHM`, a tmpfs
of its own.  Images always travel with the names under ``/dev/shm``.

An unlinked file, of any directory, that a process at home holds too must not become a copy: a guest that comes home gets the original.
"""

from __future__ import annotations

import os
import struct
from collections.abc import Iterable
from pathlib import Path
from typing import Any

from mig.criu import images, layout
from mig.errors import MigError
from mig.messages.file_server import Original
from mig.paths import CELL_SHM, SHM

ORIGINAL = "original-"
"""Prefix, followed by a ghost image's number, that labels the original file's descriptor in the restore request."""


def to_cell(img_dir: str | os.PathLike[str]) -> None:
    """Rename the unlinked /dev/shm files in the images to the cell's tmpfs, for a restore on a host."""
    _rename(Path(img_dir), SHM, CELL_SHM)


def from_cell(img_dir: str | os.PathLike[str]) -> None:
    """Rename the unlinked files of the cell's tmpfs back to /dev/shm, in the images of a dump on a host."""
    _rename(Path(img_dir), CELL_SHM, SHM)


def open_originals(img_dir: str | os.PathLike[str], originals: Iterable[Original]) -> dict[str, int]:
    """Open those ``originals`` that the images contain as ghost files. The caller closes the descriptors. Raises ``OSError``."""
    img, by_ino, found = Path(img_dir), {hashed(o.ino): o for o in originals}, dict[str, int]()
    if by_ino and (numbers := ghosts(img)):
        for e in images.read_entries(img / "files.img", layout.image("fdinfo").file_entry)[1]:
            if e.id not in numbers or (key := f"{ORIGINAL}{numbers[e.id]}") in found:
                continue
            o = by_ino.get(hashed(header(img / layout.DELETED.format(numbers[e.id])).ino))
            # a file of the cell's tmpfs may have the same number, and a semaphore has had two names
            if o is not None and len({_stem(o.path), _stem(images.name_of(e.reg.name))}) == 1:
                found[key] = os.open(o.link, (os.O_RDWR if o.writes else os.O_RDONLY) | os.O_CLOEXEC)
    return found


def lead_to_original(img_dir: str | os.PathLike[str], key: str, fd: int) -> list[int]:
    """Patch the images so that our CRIU child uses ``fd`` instead of ghost ``key``. Return descriptors to keep open until it has."""
    img, number, opened = Path(img_dir), int(key.removeprefix(ORIGINAL)), []
    ids = {file for file, ghost in ghosts(img).items() if ghost == number}
    magic, files = images.read_entries(img / "files.img", layout.image("fdinfo").file_entry)
    held = images.held_files(img)
    for reg in [e.reg for e in files if e.id in ids]:
        if reg.id not in held:  # only mapped: the flags are each mapping's, and there is no position
            reg.name = f"/.cell/master/{os.getpid()}/{fd}"
            continue
        if reg.flags & os.O_ACCMODE and not os.lstat(f"/proc/self/fd/{fd}").st_mode & 0o200:
            raise MigError(f"{images.name_of(reg.name)} is to be opened for writing, and the guest could only read it")
        opened.append(os.open(f"/proc/self/fd/{fd}", reg.flags & ~(os.O_TMPFILE | os.O_NOFOLLOW) | os.O_CLOEXEC))
        reg.name = f"/.cell/master/{os.getpid()}/{opened[-1]}"  # see mig.cell.namespaces.ptys
    images.write_entries(img / "files.img", magic, files)
    magic, remaps = _remaps(img)
    images.write_entries(img / "remap-fpath.img", magic, [e for e in remaps if e.orig_id not in ids])
    return opened


def hashed(ino: int) -> int:
    """Return the 32-bit hash of an inode number that the shim shows to CRIU."""
    return (ino + (ino >> 32) * 0x9E3779B1) & 0xFFFFFFFF


def _stem(path: str) -> str:
    return SHM + "sem." if path.startswith(SHM + "sem.") else path


def header(ghost: Path) -> Any:
    """Return the entry at the start of a ghost image, which has the file's attributes."""
    with ghost.open("rb") as f:
        (size,) = struct.unpack("<8xI", f.read(12))
        return layout.image("ghost_file").ghost_file_entry.FromString(f.read(size))


def _remaps(img: Path) -> tuple[bytes, list[Any]]:
    return images.read_entries(img / "remap-fpath.img", layout.image("remap_file_path").remap_file_path_entry)


def without_names(img: Path) -> set[int]:
    """Return CRIU's IDs of the files that have lost the name by which they were opened, also if they have another."""
    if not (img / "remap-fpath.img").exists():
        return set()
    return {e.orig_id for e in _remaps(img)[1] if e.remap_type != layout.image("remap_file_path").PROCFS}


def ghosts(img: Path) -> dict[int, int]:
    """Return the ghost image number of each unlinked file, by CRIU's file ID."""
    if not (img / "remap-fpath.img").exists():
        return {}
    return {e.orig_id: e.remap_id for e in _remaps(img)[1] if e.remap_type == layout.image("remap_file_path").GHOST}


def _rename(img: Path, old: str, new: str) -> None:
    if not (numbers := ghosts(img)):
        return
    magic, files = images.read_entries(img / "files.img", layout.image("fdinfo").file_entry)
    found = [e.reg for e in files if e.id in numbers and images.name_of(e.reg.name).startswith(old)]
    for reg in found:
        # protobuf refuses to set a name that is not UTF-8, and nothing can look this one up any more
        reg.name = new + os.fsencode(reg.name).decode(errors="replace").removeprefix(old)
    if found:
        images.write_entries(img / "files.img", magic, files)
