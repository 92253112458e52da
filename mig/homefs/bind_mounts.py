"""Files that home shows on several mounts, as a bind mount does.

Each mount has its own flags, parent and submounts, and a host's kernel allows a directory only one name.  So a directory gets one node for
each mount.  These *aliases* share an inode number, and a change through one invalidates the others like any change at home.

Any other file keeps one node, because the host must have one page cache for it.  Its descriptor is on a writable mount if the guest has
used one, and :mod:`mig.homefs.special.mount_flags` protects the other names.
"""

from __future__ import annotations

import contextlib
import os

from mig.homefs.node import Node
from mig.kernel import libc, mount_api, mounts, openers
from mig.os_errors import shortage


def mount_id(fd: int) -> int:
    """Return the ID of the mount on which ``fd`` was opened."""
    return mount_api.place(f"/proc/self/fd/{fd}")[0]


def mount_of(node: Node) -> int:
    """Return the ID of the mount of the node's descriptor, or of its last one.  0 if that is unknown."""
    if not node.mount and node.fd >= 0:
        node.mount = mount_id(node.fd)
    return node.mount


def is_read_only(fd: int) -> bool:
    """Return whether ``fd`` was opened on a mount that is read-only."""
    return bool(os.fstatvfs(fd).f_flag & os.ST_RDONLY)


def is_noexec(fd: int) -> bool:
    """Return whether ``fd`` was opened on a mount that forbids execution."""
    return bool(os.fstatvfs(fd).f_flag & os.ST_NOEXEC)


def may_be_trigger(node: Node) -> bool:
    """Return whether the node may be the placeholder of an automount: of autofs, or of a nested export of NFS or CIFS."""
    return node.filesystem == openers.AUTOFS or (node.is_remote and not node.regular and libc.is_automount(node.fd))


def choose_alias(aliases: list[Node], fd: int, parent: int, name: bytes) -> Node | None:
    """Return the node for the directory ``fd``, which was found as ``name`` in ``parent``, or None if it needs another."""
    for node in aliases:
        if node.parent == parent and node.name == name and not node.is_covered:  # autofs may have mounted it anew
            return node
    mount = mount_id(fd)
    return next((node for node in aliases if mount_of(node) == mount), None)


def is_covered(directory: Node, above: Node) -> bool:
    """Return whether the name of ``directory`` now leads to it on a mount with other flags."""
    if directory.fd < 0 or above.fd < 0:
        return False
    try:
        with contextlib.ExitStack() as opened:
            opened.callback(os.close, fd := os.open(directory.name, os.O_PATH | os.O_NOFOLLOW | os.O_CLOEXEC, dir_fd=above.fd))
            if mount_id(fd) != mount_of(directory) and libc.identity(f"/proc/self/fd/{fd}") == directory.key:
                return os.fstatvfs(fd).f_flag != os.fstatvfs(directory.fd).f_flag
    except OSError as e:
        return shortage(e) is not None  # then the next lookup decides
    return False


def mount_point_names(table: int) -> set[bytes]:
    """Return the last components of the mount points in the open mountinfo file ``table``."""
    with open(table, "rb", buffering=0, closefd=False) as file:
        file.seek(0)
        lines = file.readall().split(b"\n")
    return {os.fsencode(mounts.unescape(line.split(b" ", 5)[4].rpartition(b"/")[2])) for line in lines if line}
