"""Unlinked files of ``/dev/shm``, which are shared memory that only their holders can reach.

CRIU restores such a file by creating it under its old name and unlinking it again.  On a host ``/dev/shm`` is home's, so the contents would
be written to home in the pause, and again whenever they are dirty.  A cell on a host therefore restores them in :data:`LOCAL`, a tmpfs of
its own.  Images always travel with the names under ``/dev/shm``.
"""

from __future__ import annotations

import os
from pathlib import Path

from mig.criu import images, layout

SHM = "/dev/shm/"
LOCAL = "/.cell/shm/"


def to_cell(img_dir: str | os.PathLike[str]) -> None:
    """Change the images for a restore on a host."""
    _rename(Path(img_dir), SHM, LOCAL)


def from_cell(img_dir: str | os.PathLike[str]) -> None:
    """Change the images of a dump on a host back."""
    _rename(Path(img_dir), LOCAL, SHM)


def _rename(img: Path, old: str, new: str) -> None:
    if not (img / "remap-fpath.img").exists():
        return
    remap = layout.image("remap_file_path")
    _, remaps = images.read_entries(img / "remap-fpath.img", remap.remap_file_path_entry)
    ghosts = {e.orig_id for e in remaps if e.remap_type == remap.GHOST}
    magic, files = images.read_entries(img / "files.img", layout.image("fdinfo").file_entry)
    found = [e.reg for e in files if e.id in ghosts and images.name_of(e.reg.name).startswith(old)]
    for reg in found:
        # protobuf refuses to set a name that is not UTF-8, and nothing can look this one up any more
        reg.name = new + os.fsencode(reg.name).decode(errors="replace").removeprefix(old)
    if found:
        images.write_entries(img / "files.img", magic, files)
