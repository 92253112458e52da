"""Copy, attach and identify mounts by descriptor (Linux 5.12), so that no path is resolved in a tree that a user controls."""

from __future__ import annotations

import ctypes
import os
import struct

from mig.kernel import libc

_NR_STATX, _NR_OPEN_TREE, _NR_MOVE_MOUNT, _NR_MOUNT_SETATTR = 332, 428, 429, 442
_AT_EMPTY_PATH, _AT_RECURSIVE, _OPEN_TREE_CLONE = 0x1000, 0x8000, 1
_MOUNT_ATTR_RDONLY, _MOUNT_ATTR_NODEV = 1, 4
_BOTH_BY_DESCRIPTOR = 0x44
_STATX_MNT_ID = 0x1000
_libc = ctypes.CDLL(None, use_errno=True)


def _call(name: str, number: int, *args: object) -> int:
    if (result := int(_libc.syscall(number, *args))) < 0:
        libc.oserror(name)
    return result


def place(path: str) -> tuple[int, int]:
    """Return the mount ID and inode of ``path`` from cached attributes, so that no file server is asked. Raises ``OSError``."""
    buffer = ctypes.create_string_buffer(256)
    _call("statx", _NR_STATX, libc.AT_FDCWD, os.fsencode(path), libc.AT_STATX_DONT_SYNC, libc.STATX_INO | _STATX_MNT_ID, buffer)
    inode, mount = struct.unpack_from("=Q104xQ", buffer, 32)
    return mount, inode


def clone(fd: int) -> int:
    """Return a detached copy of the file ``fd`` of our mount namespace, with the mounts below it. Nothing propagates back from the copy."""
    return _clone(fd, _AT_RECURSIVE, 0, libc.MS_SLAVE)


def clone_read_only(fd: int) -> int:
    """Return a detached, read-only copy of the directory ``fd``, without devices and the mounts below it. ``..`` does not leave it."""
    return _clone(fd, 0, _MOUNT_ATTR_RDONLY | _MOUNT_ATTR_NODEV, libc.MS_PRIVATE)


def _clone(fd: int, flags: int, restrictions: int, propagation: int) -> int:
    tree = _call("open_tree", _NR_OPEN_TREE, fd, b"", _OPEN_TREE_CLONE | os.O_CLOEXEC | _AT_EMPTY_PATH | flags)
    attributes = struct.pack("=4Q", restrictions, 0, propagation, 0)
    try:
        _call("mount_setattr", _NR_MOUNT_SETATTR, tree, b"", _AT_EMPTY_PATH | _AT_RECURSIVE, attributes, ctypes.c_size_t(len(attributes)))
    except OSError:
        os.close(tree)
        raise
    return tree


def attach(tree: int, target: int) -> None:
    """Mount the detached ``tree`` on the file ``target``. Raises ``OSError``."""
    _call("move_mount", _NR_MOVE_MOUNT, tree, b"", target, b"", _BOTH_BY_DESCRIPTOR)
