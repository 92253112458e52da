"""SQLite databases that a process opens a second time after their device number has changed.

Record locks do not exclude connections of one process, so SQLite does that itself, for connections with the same device and inode.  One
from before a move and one from after it would both write.  They get different lock owners here, as if they were different processes, which
is what SQLite takes them for.
"""

from __future__ import annotations

import contextlib
import os

from mig.homefs.guest import Key
from mig.homefs.handles import HandleTable
from mig.homefs.node import Node

_HEADER = b"SQLite format 3\0"
_SALT = 0x5A17 << 48


class Databases:
    """The detector of reopened SQLite databases on one mount.  ``renumbered``: the device number of the guest's files has changed."""

    def __init__(self) -> None:
        self.renumbered = False
        self._restored: set[Key] = set()

    def salt(self, node: Node, fd: int, flags: int, uid: int) -> int:
        """Return the value to XOR into the lock owners of a file that ``uid`` has just opened, usually 0.  Uid 0 is CRIU restoring open
        files.
        """
        if not self.renumbered or flags & os.O_ACCMODE == os.O_WRONLY:
            return 0
        if uid == 0:
            self._restored.add(node.key)
        elif node.key in self._restored:
            with contextlib.suppress(OSError):  # the guest will meet the same error
                return _SALT * (node.name.endswith(b"-shm") or os.pread(fd, len(_HEADER), 0) == _HEADER)
        return 0


def split_owners(handles: HandleTable) -> list[str]:
    """Return the databases that are open under two lock owners. A restore would merge the owners, so the guest must not be dumped."""
    files = list(handles.files.values())
    restored, paths = {f.key for f in files if not f.salt}, set()
    for f in files:
        if f.salt and f.key in restored:
            with contextlib.suppress(FileNotFoundError):  # closed meanwhile
                paths.add(os.readlink(f"/proc/self/fd/{f.fd}"))
    return sorted(paths)
