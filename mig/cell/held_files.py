"""Pin the files that a stored guest has open. It may be stored for days, and its restore reopens them by name."""

from __future__ import annotations

import contextlib
import os
import stat
from pathlib import Path

from mig.criu import ghosts, images
from mig.criu.opened_paths import opened
from mig.criu.options import GHOST_LIMIT
from mig.errors import MoveFailed
from mig.homefs.guest import CHANGES
from mig.homefs.undo.rollback.rights import User, acting_as
from mig.model import ProcessFacts


class HeldFiles:
    """O_PATH descriptors of a stored guest's files, so that a deleted or replaced file can still be restored. All methods block."""

    def __init__(self, img: str, facts: ProcessFacts) -> None:
        self._img, self._facts, self._fds = Path(img), facts, dict[str, int]()
        paths = [path for path, needs in opened(img) if needs != CHANGES and not path.startswith(("/proc/", "/sys/"))]
        with acting_as(_user(facts)):
            for path in paths:
                with contextlib.suppress(FileNotFoundError, PermissionError):  # nor could the user replace it there
                    if stat.S_ISREG(os.lstat(path).st_mode):
                        self._fds[path] = os.open(path, os.O_PATH | os.O_NOFOLLOW | os.O_CLOEXEC)

    def keep_old(self) -> None:
        """Before a restore, turn deleted or replaced input files into ghost files in the images. Raises like :meth:`verify`."""
        flags: dict[str, set[int]] = {}
        for f in images.list_files(self._img):
            flags.setdefault(os.path.normpath(f.name), set()).add(f.flags & (os.O_ACCMODE | os.O_APPEND))
        old = {}
        with acting_as(_user(self._facts)):
            for path in self._replaced():
                file = f"/proc/self/fd/{self._fds[path]}"
                if flags[path] == {os.O_RDONLY} and os.stat(file).st_size <= GHOST_LIMIT and os.access(file, os.R_OK, effective_ids=True):
                    old[path] = file
                elif flags[path] == {os.O_WRONLY | os.O_APPEND} and os.path.exists(path):  # a log that was rotated
                    os.close(self._fds.pop(path))
        add_ghosts(self._img, old, self._facts)
        for path in old:
            os.close(self._fds.pop(path))
        self.verify()

    def verify(self) -> None:
        """Raise :class:`MoveFailed` if the path of a held file no longer refers to that file."""
        with acting_as(_user(self._facts)):
            if replaced := self._replaced():
                names = ", ".join(replaced)
                raise MoveFailed(f"{names}, which it has open, was moved, deleted or replaced: move it back, or kill the process")

    def _replaced(self) -> list[str]:
        return [path for path, fd in self._fds.items() if not (os.path.lexists(path) and os.path.samestat(os.lstat(path), os.stat(fd)))]


def add_ghosts(img: Path, old: dict[str, str], facts: ProcessFacts) -> None:
    """Add the ``old`` files to the images as ghost files, with the rights of the guest's user. See :func:`mig.criu.ghosts.add`."""

    def writable(directory: str) -> bool:
        with acting_as(_user(facts)):
            there = next(d for d in (Path(directory), *Path(directory).parents) if os.path.lexists(d))  # as CRIU goes up
            return os.access(there, os.W_OK | os.X_OK, effective_ids=True)

    ghosts.add(img, old, facts.uid, facts.gid, writable)


def _user(facts: ProcessFacts) -> User:
    return User(facts.uid, facts.gid, tuple(facts.groups or ()))
