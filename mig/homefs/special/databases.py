"""SQLite databases that a process opens a second time after their device number has changed.

Record locks do not exclude connections of one process, so SQLite does that itself, for connections with the same device and inode.  One
from before a move and one from after it would both write.  They get different lock owners here, as if they were different processes, which
is what SQLite takes them for.
"""

from __future__ import annotations

import contextlib
import os
from collections.abc import Callable

from mig.homefs import protocol as p
from mig.homefs.arrival import Arrival
from mig.homefs.guest import Key
from mig.homefs.handles import HandleTable
from mig.homefs.node import Node
from mig.kernel import procfs

_HEADER = b"SQLite format 3\0"
_SALT = 0x5A17 << 48
_BY_SQLITE = os.O_RDWR | os.O_NOFOLLOW
"""SQLite opens with one of these flags.  cp(1) does not, nor does CRIU, which reopens each file at a dump and may pass for the guest."""
_HOME, _UNKNOWN = 0, -1
Origins = dict[Key, tuple[int, str]]
"""For each database that the guest had open at its last dump: the device number under which it was opened, and its path."""


class Databases:
    """The detector of reopened SQLite databases on one mount.  All mounts of a guest share ``origins``; ``warn`` tells its user."""

    def __init__(self, origins: Origins, arrival: Arrival, warn: Callable[[str], None]) -> None:
        self._origins, self._arrival, self._warn = origins, arrival, warn
        self._restored: dict[Key, int] = {}  # the origin of each file that the guest has brought along
        self._recorded: set[Key] = set()

    @property
    def _device(self) -> int:
        return self._arrival.device or _UNKNOWN

    def salt(self, node: Node, fd: int, flags: int, uid: int) -> int:
        """Return the value to XOR into the lock owners of a file that ``uid`` has just opened, usually 0."""
        if not _may_be_connection(flags):
            return 0
        if self._arrival.is_restoring(uid):
            if not (self._arrival.is_running and node.handles > 1):  # else it is CRIU that dumps a file of the guest
                self._restored.setdefault(node.key, self._origins.get(node.key, (_HOME if self._arrival.is_from_home else _UNKNOWN, ""))[0])
            return 0
        self._arrival.is_running = True
        origin = self._restored.get(node.key)
        if origin is None or (origin == self._device and not self._arrival.is_renumbered) or not _is_database(node.name, fd):
            return 0
        if origin != _UNKNOWN or self._arrival.is_renumbered:
            return _SALT
        if node.handles > 1 and flags & _BY_SQLITE:  # the file server was restarted, and no longer knows
            what = f"it has opened the SQLite database {procfs.readlink(f'/proc/self/fd/{fd}')} beside a connection from before its restart"
            self._warn(f"{what}, and the two may not exclude each other")
        return 0

    def record(self, handles: HandleTable) -> None:
        """Update the origins from the open files of the frozen guest."""
        found: Origins = {}
        for f in sorted(handles.files.copy().values(), key=lambda f: not f.salt):  # a restored connection counts last
            with contextlib.suppress(OSError):  # released meanwhile
                path = procfs.readlink(f"/proc/self/fd/{f.fd}")
                if _may_be_connection(f.flags) and not f.generated and _is_database(os.fsencode(path), f.fd):
                    found[f.key] = self._device if f.salt else self._restored.get(f.key, self._device), path
        for key in self._recorded | self._restored.keys():
            self._origins.pop(key, None)
        self._origins.update(found)
        self._recorded = set(found)


def opened_on_a_host(origins: Origins) -> list[str]:
    """Return the databases whose connections know another device number than home's."""
    return [path for device, path in origins.values() if device != _HOME and not path.endswith("-shm")]


def _may_be_connection(flags: int) -> bool:
    return flags & os.O_ACCMODE != os.O_WRONLY and flags & p.ONLY_MAPPED != p.ONLY_MAPPED


def _is_database(name: bytes, fd: int) -> bool:
    try:
        return name.endswith(b"-shm") or os.pread(fd, len(_HEADER), 0) == _HEADER
    except OSError:
        return False  # the guest will meet the same error


def split_owners(handles: HandleTable) -> list[str]:
    """Return the databases that are open under two lock owners. A restore would merge the owners, so the guest must not be dumped."""
    files = list(handles.files.values())
    restored, paths = {f.key for f in files if not f.salt}, set()
    for f in files:
        if f.salt and f.key in restored:
            with contextlib.suppress(FileNotFoundError):  # closed meanwhile
                paths.add(procfs.readlink(f"/proc/self/fd/{f.fd}"))
    return sorted(paths)
