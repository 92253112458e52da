"""How the copy of home's files at a guard is marked where something is missing, and what lies beside it."""

from __future__ import annotations

import stat
from struct import Struct
from typing import NamedTuple

BLANK = "user.mig.blank"
"""The attribute of a file whose contents are missing, and of a directory whose names are.  Its value is :data:`MADE`."""
MADE = Struct("=QIq")
"""Size, mode and mtime that the file has at home: the guest may change them before it looks inside."""
MORE, LACKING, LISTED = "more", "lacking", "listed"
"""What was fetched from home since; a file with the paths that are wanted, each with a zero behind it; and :class:`Listed` names."""


class Listed(NamedTuple):
    """A name of home's that has come into a directory of the tree later."""

    above: int
    """Inode of the directory."""
    name: bytes
    inode: int
    mode: int
    size: int
    mtime: int
    target: bytes


def shown_as(mode: int) -> int:
    """What stands for a file of home's in the tree.  The devices of another machine are none here, and whoever speaks to the tree's file
    server must not get to ours."""
    return stat.S_IFSOCK | stat.S_IMODE(mode) if stat.S_ISCHR(mode) or stat.S_ISBLK(mode) else mode
