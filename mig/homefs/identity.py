"""Tell whether a file with a node's device and inode number is that node's file.

On a local file system the node's descriptor guarantees that.  On a network or FUSE file system the number can pass to a new file in spite
of it, and two files can have it at once, as in an export of btrfs subvolumes.  A FUSE daemon that works by paths also gives each hard link
an inode of its own, which ends with that name.  File handles tell all of these apart, and each gets a node.
CIFS and 9P have no handles, so there the link count and the attributes must do.
"""

from __future__ import annotations

import contextlib
import errno
import os
import stat

from mig.homefs.bind_mounts import mount_id
from mig.homefs.node import Node, is_unchanged
from mig.kernel import handles, libc, openers

_COMPARISONS = 3
"""How often the attributes of two files are compared while both keep changing."""


def handle(fd: int, *, is_on_nfs: bool = False) -> bytes:
    """Return a handle that lasts as long as the file and that no later file with its inode number has, or b"" if there is none."""
    with contextlib.suppress(OSError):  # the file system or the kernel has none, or a seccomp filter forbids the call
        if is_on_nfs or openers.filesystem(fd) in openers.OWN:
            return handles.of(fd)
    return b""


def lasting(node: Node, fd: int) -> bytes:
    """Return the :func:`handle` of ``fd``.  Without one, a symbolic link's target must do."""
    if found := handle(fd, is_on_nfs=node.is_on_nfs):
        return found
    with contextlib.suppress(OSError):
        if stat.S_ISLNK(node.passable[0]):
            return os.readlink(b"", dir_fd=fd)
    return b""


def is_file_of(node: Node, fd: int, st: os.stat_result) -> bool:
    """Return whether ``fd``, which has the attributes ``st``, is the file of a ``node`` that is closed or remote."""
    if (st.st_dev, st.st_ino) != node.key or stat.S_IFMT(st.st_mode) != stat.S_IFMT(node.passable[0]):
        return False
    if node.fd < 0 or node.is_on_nfs:
        return lasting(node, fd) == node.identity
    try:
        return handles.of(fd) == handles.of(node.fd)
    except OSError:
        return _has_same_path(fd, node.fd) or not (is_deleted(node.fd) or _has_too_many_names(node, fd) or _differ(node.fd, fd))


def _has_too_many_names(node: Node, fd: int) -> bool:
    """Return whether ``fd`` has a second name on the node's mount, other than by case, which the node's file cannot have."""
    with contextlib.suppress(OSError):  # it has just been deleted, or its path is too long
        paths = {os.readlink(f"/proc/self/fd/{each}").casefold() for each in (fd, node.fd)}
        return len(paths) > 1 and mount_id(fd) == mount_id(node.fd) and is_another_file(node, _fresh_stat(fd))
    return False


def _differ(one: int, other: int) -> bool:
    """Return whether their server has different attributes for two descriptors at one moment, which two links of a file never have."""
    with contextlib.suppress(OSError):  # one has just been deleted, which the guest's next request finds
        for _ in range(_COMPARISONS):
            first, second = _fresh_stat(one), _fresh_stat(other)
            if is_unchanged(first, second) or is_unchanged(second, again := _fresh_stat(one)):
                return False
            if is_unchanged(first, again) or is_unchanged(second, _fresh_stat(other)):
                return True
    return False


def _fresh_stat(fd: int) -> os.stat_result:
    libc.size(f"/proc/self/fd/{fd}", cached=False)
    return os.stat(fd)


def is_renumbered(node: Node) -> bool:
    """Return whether the file of a local node has got another inode number, as a hard link does that an overlay copies up."""
    try:
        return not node.is_remote and node.fd >= 0 and ((st := os.stat(node.fd)).st_dev, st.st_ino) != node.key
    except OSError:
        return False


def _has_same_path(one: int, other: int) -> bool:
    try:
        return os.readlink(f"/proc/self/fd/{one}") == os.readlink(f"/proc/self/fd/{other}")
    except OSError:  # it is too long
        return False


def is_deleted(fd: int) -> bool:
    """Return whether the server no longer has the file ``fd``."""
    try:
        libc.size(f"/proc/self/fd/{fd}", cached=False)
    except OSError as e:
        return e.errno in (errno.ESTALE, errno.ENOENT, errno.EIO)  # FUSE marks an inode whose type has changed as bad
    return False


def is_another_file(node: Node, st: os.stat_result) -> bool:
    """Return whether ``node`` and another inode with its number, which has the attributes ``st``, cannot be links to one file."""
    try:
        known = os.stat(node.fd)
    except OSError:
        return False
    if (known.st_dev, known.st_ino) != node.key or not known.st_nlink:
        return False  # its path has got a new file, or it has no name
    return stat.S_ISDIR(st.st_mode) or stat.S_ISDIR(known.st_mode) or max(known.st_nlink, st.st_nlink) == 1
