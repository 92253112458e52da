"""Give the deleted directories in the images a temporary name that nothing else has.

CRIU creates such a directory under its old name, with any missing parents, and removes it afterwards. That would remove a new directory of
the same name, and leave the parents behind.
"""

from __future__ import annotations

import os
import stat
from pathlib import Path

from mig.criu import images, layout, unlinked
from mig.kernel import as_owner


def rename(img_dir: str, root: str, owner: as_owner.Owner) -> None:
    """Patch the images. ``root`` is the path of the guest's root directory, or "" if that is ours."""
    img = Path(img_dir)
    ghosts = unlinked.ghosts(img)
    if not (numbers := {n for n in set(ghosts.values()) if stat.S_ISDIR(unlinked.header(img / layout.DELETED.format(n)).mode)}):
        return
    magic, files = images.read_entries(img / "files.img", layout.image("fdinfo").file_entry)
    names: dict[int, str] = {}
    for e in (e for e in files if ghosts.get(e.id) in numbers):
        parents = Path("/", images.name_of(e.reg.name)).parents
        parent = next(p for p in parents if str(p).isprintable() and _may_be_directory(f"{root}{p}", owner))
        e.reg.name = names.setdefault(ghosts[e.id], str(parent / f".mig-deleted-{os.urandom(8).hex()}"))
    images.write_entries(img / "files.img", magic, files)


def _may_be_directory(path: str, owner: as_owner.Owner) -> bool:
    try:
        return stat.S_ISDIR(as_owner.if_denied(owner, os.stat, path).st_mode)
    except OSError as e:
        return not isinstance(e, (FileNotFoundError, NotADirectoryError))  # CRIU reports any other error
