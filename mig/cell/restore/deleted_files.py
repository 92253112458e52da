"""Give the deleted files and directories in the images temporary names that nothing else has.

CRIU creates each under its old name, with any missing parents, and removes that afterwards. Programs at home would find it meanwhile, or
for good after a failed restore, and CRIU could remove a new file of the same name. Two kinds keep their names, which programs and the
inspection read in /proc: executables, and shared memory.
"""

from __future__ import annotations

import logging
import os
import re
import stat
from pathlib import Path
from typing import Any

from mig.criu import images, layout, unlinked
from mig.kernel import as_owner
from mig.paths import SHM

log = logging.getLogger(__name__)

_PREFIX = ".mig-deleted-"
_EARLIER = re.compile(rf"^{re.escape(_PREFIX)}[0-9a-f]{{16}}-?")
_LONGEST = 180
"""Bytes of the old name that end the new one. CRIU adds a suffix of its own."""


def rename(img_dir: str, root: str, owner: as_owner.Owner) -> list[str]:
    """Patch the images, and return the paths for :func:`remove`. ``root`` is that of the guest's root directory, or "" if it is ours."""
    img = Path(img_dir)
    if not (remapped := unlinked.without_names(img)):
        return []
    magic, files = images.read_entries(img / "files.img", layout.image("fdinfo").file_entry)
    ghosts, executed = unlinked.ghosts(img), images.programs(img)
    directories = {n for n in set(ghosts.values()) if stat.S_ISDIR(unlinked.header(img / layout.DELETED.format(n)).mode)}
    programs = {e.reg.name for e in files if e.id in executed}
    names: dict[object, str] = {}
    for reg in (e.reg for e in files if e.id in remapped):
        old, ghost = Path("/", images.name_of(reg.name)), ghosts.get(reg.id)
        if ghost not in directories and _keeps_name(reg, old, programs):
            continue
        if (key := ghost if ghost in directories else (ghost, old)) not in names:
            parent = next(p for p in old.parents if str(p).isprintable() and _may_be_directory(f"{root}{p}", owner))
            rest = os.fsencode(_EARLIER.sub("", old.name))[:_LONGEST].decode(errors="ignore")
            names[key] = str(parent / f"{_PREFIX}{os.urandom(8).hex()}-{rest}")
        reg.name = names[key]
    if names:
        images.write_entries(img / "files.img", magic, files)
    return [root + name for name in names.values()]


def remove(paths: list[str], owner: as_owner.Owner) -> None:
    """After a failed restore, remove the temporary names that CRIU has left."""
    for path in paths:
        try:
            as_owner.if_denied(owner, os.unlink, path)
        except (FileNotFoundError, IsADirectoryError):  # CRIU removes directories itself
            continue
        except OSError as e:
            log.warning("%s is left behind: %s", path, e.strerror)


def _keeps_name(reg: Any, path: Path, programs: set[Any]) -> bool:
    """Protobuf cannot store a new name in a directory whose path is not UTF-8."""
    return reg.name in programs or str(path).startswith(SHM) or not str(path.parent).isprintable()


def _may_be_directory(path: str, owner: as_owner.Owner) -> bool:
    try:
        return stat.S_ISDIR(as_owner.if_denied(owner, os.stat, path).st_mode)
    except OSError as e:
        return not isinstance(e, (FileNotFoundError, NotADirectoryError))  # CRIU reports any other error
