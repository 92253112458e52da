"""Record the bind mounts that a job uses, so that it does not restart in a bare mount point, or in another directory mounted there."""

from __future__ import annotations

import os
import stat
from collections.abc import Iterable, Iterator
from pathlib import Path

from mig.checkpoints.files.entry import MOUNT, Entry
from mig.homefs.nodes import NodeTable
from mig.homefs.undo.rollback.volatile_dirs import is_volatile
from mig.sandbox import mount_table

_SUFFIX = b"/.."
"""Ends the path of each entry, so that it is no file's, and older versions ignore it."""


def record(nodes: NodeTable) -> Iterator[Entry]:
    """Yield an entry for each directory in ``nodes`` that is the root of a bind mount.  Its ``target`` is this machine's name."""
    table = mount_table.parse(Path("/proc/self/mountinfo").read_bytes())
    points = {m.where for m in table if m.source != "/" and m.kind != "tmpfs" and not is_volatile(os.fsencode(m.where))}
    names = {os.fsencode(os.path.basename(point)) for point in points}
    for node in list(nodes.by_id.values()) if names else ():
        is_current = node.name in names and not node.parked and nodes.dentry(node.parent, node.name) is node
        if is_current and stat.S_ISDIR(node.passable[0]) and (path := nodes.known_path(node.id)) in points:
            yield Entry(os.fsencode(path) + _SUFFIX, stat.S_IFDIR, 0, *node.key, 0, 0, 0, MOUNT, target=_machine())


def needed(manifest: Iterable[Entry], paths: Iterable[str]) -> dict[str, int]:
    """Return the inode number at each recorded mount point above ``paths``.  A job from another machine may have been given copies."""
    points = {os.fsdecode(e.path.removesuffix(_SUFFIX)): e.ino for e in manifest if e.use == MOUNT and e.target == _machine()}
    return {point: inode for path in paths for point, inode in points.items() if mount_table.is_below(path, point)}


def _machine() -> bytes:
    return os.fsencode(os.uname().nodename)
