"""The markers for missing parts of a guard's replica of home's files, and the names of the bookkeeping files beside it."""

from __future__ import annotations

import stat
from struct import Struct
from typing import NamedTuple

BLANK = "user.mig.blank"
"""The extended attribute that marks a *blank*: a file without its contents, or a directory without its entries.  Its value is
:data:`MADE`.
"""
MADE = Struct("=QIq")
"""The size, mode and mtime of a blank at home.  They are kept apart because the guest may change them before it opens the file."""
MORE, LACKING, LISTED = "more", "lacking", "listed"
"""Names beside the tree: the directory of later fetches from home; the NUL-terminated paths that the job waits for; the :class:`Listed`
records.
"""
FILLED = "filled-{inode}-{born}"
"""The name, in :data:`MORE`, of a file with the checksum of the contents that a blank has got."""


class Listed(NamedTuple):
    """An entry of home that was added to a directory of the replica after the takeover."""

    above: int
    """The inode number of the parent directory."""
    name: bytes
    inode: int
    mode: int
    size: int
    mtime: int
    target: bytes
    born: int = 0
    """The birth time of the inode in the replica, or 0.  Older versions record neither this nor the following."""
    key: tuple[int, int] = (0, 0)
    """Its device and inode at home."""
    uid: int = -1
    """-1 from older versions, which record neither this nor the following."""
    gid: int = -1
    xattrs: tuple[tuple[bytes, bytes], ...] = ()


def shown_as(mode: int) -> int:
    """Return the mode with which a file of home appears in the replica.

    Device nodes become sockets: home's device numbers mean nothing here, and clients of the file server must not reach this node's
    devices.
    """
    return stat.S_IFSOCK | stat.S_IMODE(mode) if stat.S_ISCHR(mode) or stat.S_ISBLK(mode) else mode
