"""Record the mounts that a job uses, so that it does not restart in a bare mount point, or in another directory mounted there.

In an entry, ``target`` is this machine's name.  ``ino`` identifies the directory of a bind mount and ``mtime``, its birth time, a tmpfs;
both are 0 for other mounts.  ``size`` is 1 if the parent is on another device, and ``links`` if the job has looked a name up there.
"""

from __future__ import annotations

import os
import re
import stat
from collections.abc import Iterable, Iterator
from pathlib import Path

from mig.checkpoints.files.entry import MOUNT, Entry
from mig.homefs.nodes import NodeTable
from mig.homefs.undo.rollback.volatile_dirs import is_volatile
from mig.kernel import libc
from mig.sandbox import mount_table

_SUFFIX = b"/.."
"""Ends the path of each entry, so that it is no file's, and older versions ignore it."""
_SYSTEM = re.compile(rb"/(proc|sys|dev|\.cell)/|/run/(?!media/)")
"""Where each boot mounts new file systems."""


def record(nodes: NodeTable, root: bytes) -> Iterator[Entry]:
    """Yield an entry for each directory in ``nodes`` that is the root of a mount.  ``root`` is the served directory; b"" for /."""
    table = mount_table.parse(Path("/proc/self/mountinfo").read_bytes())
    binds = {os.fsencode(m.where) for m in table if m.source != "/" and m.kind != "tmpfs"}
    in_memory = {os.makedev(*map(int, m.device.split(":"))) for m in table if m.kind == "tmpfs"}
    names, known = {os.path.basename(point) for point in binds}, dict(nodes.by_id)
    parents = {node.parent for node in known.values()}
    for node in (node for node in known.values() if stat.S_ISDIR(node.passable[0]) and not node.parked):
        is_border = known.get(node.parent, node).key[0] != node.key[0]
        if not (is_border or node.name in names) or nodes.dentry(node.parent, node.name) is not node:
            continue
        is_bind = root + (path := os.fsencode(nodes.known_path(node.id))) in binds
        if not is_volatile(path) and (is_bind or (is_border and not _SYSTEM.match(path + b"/"))):
            born = (node.key[0] in in_memory and node.fd >= 0 and libc.birth_time_of(node.fd)) or 0
            yield Entry(
                path + _SUFFIX, stat.S_IFDIR, 0, node.key[0], node.key[1] * is_bind, int(is_border), born, 0, MOUNT, target=_machine(),
                links=int(node.id in parents),
            )  # fmt: skip


def recorded(manifest: Iterable[Entry]) -> dict[str, Entry]:
    """Return the entry of each mount point.  There are none for a job from another machine, which may have been given copies."""
    return {os.fsdecode(e.path.removesuffix(_SUFFIX)): e for e in manifest if e.use == MOUNT and e.target == _machine()}


def is_mounted(e: Entry, fd: int, parent: int) -> bool:
    """Return whether the directory ``fd`` in ``parent`` is the root of the mount that ``e`` describes."""
    st = os.stat(fd)
    if e.size and st.st_dev == os.stat(parent).st_dev:
        return False
    return e.ino in (0, st.st_ino) and (not e.mtime or e.mtime == libc.birth_time_of(fd))


def _machine() -> bytes:
    return os.fsencode(os.uname().nodename)
