"""Detect that a path at home refers to another file than when the process was frozen.

A restore opens files by path. If a file is replaced meanwhile (a rotated log, an upgraded program), the restored copy would silently get
the new file.
"""

from __future__ import annotations

from collections.abc import Iterable

from mig.kernel import as_owner, libc

Key = tuple[int, int]


class FileIdentities:
    """A snapshot of the device and inode that each of these paths refers to."""

    def __init__(self, names: Iterable[str], owner: as_owner.Owner) -> None:
        self._owner = owner
        self._were = {name: _file(name, owner) for name in names}

    def replaced(self) -> str:
        """Return a path that now refers to another file, or "" if there is none. Missing paths are ignored: the restore reports those."""
        return next((name for name, was in self._were.items() if (now := _file(name, self._owner)) is not None and now != was), "")


def _file(name: str, owner: as_owner.Owner) -> Key | None:
    try:
        return as_owner.if_denied(owner, libc.identity, name)
    except OSError:
        return None
