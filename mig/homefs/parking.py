"""The nodes of a mount whose guest has exited, and whose host keeps its page cache for the next guest (:mod:`mig.standby`).

A parked node has no descriptor, so home can unmount its file system, and frees its space when it is deleted. Its inode number may
therefore pass to another file. The host has expired all entries, and reaches a node again only by a lookup, which revives it if it is
certainly the same file.
"""

from __future__ import annotations

import os
import stat

from mig.homefs.guest import Key
from mig.homefs.node import Node, Version, settled, version

MAX_NODES = 50_000
"""Maximum number of nodes of a mount that is parked."""


class ParkedNodes:
    """The parked nodes of one mount, by key. The caller must serialize access."""

    def __init__(self) -> None:
        self._nodes: dict[Key, tuple[Node, Version | None]] = {}

    def add(self, node: Node) -> None:
        """Park ``node``, and close its descriptor."""
        kind, fd, node.fd, node.parked = stat.S_IFMT(node.passable[0]), node.fd, -1, True
        node.attrs_until = node.bare_until = 0.0
        if fd < 0:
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
        return node if was in (None, version(st)) else None

    def forget(self, node: Node) -> None:
        """Drop a parked node that the host has forgotten."""
        if self._nodes.get(node.key, (None,))[0] is node:
            del self._nodes[node.key]
