"""Restore files that were replaced after a checkpoint as deleted files with their old contents (CRIU's *ghost files*)."""

from __future__ import annotations

import os
import shutil
import stat
import struct
from collections.abc import Callable, Mapping
from pathlib import Path

from mig import paths
from mig.criu import images, layout


def add(img: Path, old: Mapping[str, str], uid: int, gid: int, writable: Callable[[str], bool]) -> None:
    """Turn each path in ``old`` into a ghost file in the images, with the contents of the file that ``old`` maps it to.

    CRIU creates a ghost in the original directory. Ghosts in a directory that is not ``writable`` for the job, such as an upgraded
    system library, are moved to /dev/shm. That includes ghosts that the images already have.
    """
    remap, file = layout.image("remap_file_path"), img / "remap-fpath.img"
    head, remaps = images.read_entries(file, remap.remap_file_path_entry) if file.exists() else (_magic("REMAP_FPATH"), [])
    magic, files = images.read_entries(img / "files.img", layout.image("fdinfo").file_entry)
    remapped, numbers = {e.orig_id for e in remaps}, dict[str, int]()
    for e in files:
        if not e.HasField("reg") or e.id in remapped or (path := os.path.normpath(images.name_of(e.reg.name))) not in old:
            continue
        e.reg.mode = stat.S_IFREG | e.reg.mode & 0o777 | stat.S_IRUSR  # the job's user owns the ghost
        if path not in numbers:
            numbers[path] = max([0, *(r.remap_id for r in remaps)]) + 1
            entry = layout.image("ghost_file").ghost_file_entry(uid=uid, gid=gid, mode=e.reg.mode)
            with open(img / layout.DELETED.format(numbers[path]), "wb") as ghost, open(old[path], "rb") as contents:
                ghost.write(_magic("GHOST_FILE") + images.packed([entry]))
                shutil.copyfileobj(contents, ghost)
        remaps.append(remap.remap_file_path_entry(orig_id=e.id, remap_id=numbers[path], remap_type=remap.GHOST))
    ghosts = {r.orig_id: r.remap_id for r in remaps if r.remap_type == remap.GHOST}
    for e in files:
        if e.id in ghosts and stat.S_ISREG(e.reg.mode) and not writable(os.path.dirname(name := images.name_of(e.reg.name))):
            e.reg.name = paths.SHM + os.fsencode(os.path.basename(name)).decode(errors="replace")
            _set_owner(img / layout.DELETED.format(ghosts[e.id]), uid, gid)
    if ghosts:
        images.write_entries(file, head, remaps)
        images.write_entries(img / "files.img", magic, files)


def _set_owner(image: Path, uid: int, gid: int) -> None:
    """Change the owner in a ghost image to the job's user, because only that user's files may be restored."""
    fresh = image.with_suffix(".new")
    with open(image, "rb") as source, open(fresh, "wb") as to:
        magic, (length,) = source.read(8), struct.unpack("<I", source.read(4))
        entry = layout.image("ghost_file").ghost_file_entry.FromString(source.read(length))
        entry.uid, entry.gid = uid, gid
        to.write(magic + images.packed([entry]))
        shutil.copyfileobj(source, to)
    fresh.replace(image)


def _magic(kind: str) -> bytes:
    return struct.pack("<II", layout.magic("IMG_COMMON"), layout.magic(kind))
