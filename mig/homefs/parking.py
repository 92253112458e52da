"""The nodes of a mount whose guest has exited, and whose host keeps its page cache for the next guest (:mod:`mig.standby`).

A parked node has no descriptor, so home can unmount its file system, and frees its space when it is deleted. Its inode number may
therefore pass to another file. The host has expired all entries, and reaches a node again only by a lookup, which revives it if it is
certainly the same file.

For :data:`LINGER_S`, directories and the system's files are not parked yet, and stay cached and watched as if the guest still ran. They
are on mounts that cannot be unmounted anyway. Installed software lingers for its whole timeout (:mod:`mig.homefs.coherence.installed`),
or until one of its files is removed.
"""

from __future__ import annotations

import os
import stat
import time

from mig.homefs.bind_mounts import mount_of
from mig.homefs.guest import Key
from mig.homefs.node import Node, Version, settled, version
from mig.kernel import mount_api

MAX_NODES = 50_000
"""Maximum number of nodes of a mount that is parked."""
LINGER_S = 5.0
_PERMANENT = ("/", "/usr")


def permanent_mounts() -> set[int]:
    """Return the IDs of the mounts that the system itself keeps busy."""
    return {mount_api.place(path)[0] for path in _PERMANENT}


def may_linger(node: Node, mounts: set[int]) -> bool:
    """Return whether home would notice nothing of this node's descriptor. That of a user's file could hold its space after a deletion."""
    if node.fd < 0 or node.handles or node.lent or node.virtual or node.number != node.key[1] or not node.has_stable_name:
        return False
    if node.regular and node.passable[1] and not node.is_installed:
        return False
    return mount_of(node) in mounts and not node.names


class ParkedNodes:
    """The parked nodes of one mount, by key. The caller must serialize access."""

    def __init__(self) -> None:
        self._nodes: dict[Key, tuple[Node, Version | None]] = {}

    def add(self, node: Node) -> None:
        """Park ``node``, and close its descriptor."""
        kind, fd, node.fd, node.parked = stat.S_IFMT(node.passable[0]), node.fd, -1, True
        node.attrs_until = node.bare_until = 0.0
        node.mount, node.names, node.has_read_only_name, node.has_noexec_name = 0, frozenset(), False, False
        node.has_links, node.links = False, ()
        if fd < 0:
            if node.is_transient and kind in (stat.S_IFREG, stat.S_IFLNK) and node.sent_version is not None and settled(node.sent_version):
                self._nodes[node.key] = node, node.sent_version
            return
        try:
            if kind == stat.S_IFDIR:
                self._nodes[node.key] = node, None
            elif kind in (stat.S_IFREG, stat.S_IFLNK) and not node.virtual and (now := settled(version(os.stat(fd)))):
                self._nodes[node.key] = node, now
        except OSError:
            pass  # it is never revived
        finally:
            os.close(fd)

    def take(self, st: os.stat_result, number: int) -> Node | None:
        """Return the parked node of the file ``st``, if the host's inode for it is still right with the inode number ``number``."""
        node, was = self._nodes.pop((st.st_dev, st.st_ino), (None, None))
        if node is None or node.number != number or stat.S_IFMT(node.passable[0]) != stat.S_IFMT(st.st_mode):
            return None
        if node.negative_until > time.monotonic():  # nothing has watched its negative dentries
            return None
        return node if was in (None, version(st)) else None

    def forget(self, node: Node) -> None:
        """Drop a parked node that the host has forgotten."""
        if self._nodes.get(node.key, (None,))[0] is node:
            del self._nodes[node.key]
