"""Nodes on NFS, where a descriptor is not harmless.

Linux does not remove a name that has any descriptor, even an ``O_PATH`` one.  It renames the file to ``.nfsXXXX`` until the last close
(*silly rename*), so listings show it and ``rmdir`` fails.  The descriptor of any non-directory is therefore *transient*: it lasts
only while a request uses the node, or the guest has it open.  The host's relay orders the last close before whatever follows it.
FUSE does not report the open of a named pipe, so :mod:`mig.homefs.special.home_only` holds those that the guest may have open.
"""

from __future__ import annotations

import os
import re
import threading
import time

from mig.homefs.node import Node
from mig.kernel import procfs

RETRY_S = 1.0
"""Seconds for which a name stays contended after a request has found it replaced, and for which its lookup then holds the file.

The host's kernel retries a call only once after ESTALE, so the file must not vanish again between that lookup and the next request.
"""
SILLY = re.compile(rb"/\.(nfs[0-9a-f]{24}|fuse_hidden[0-9a-f]{16})$")


class Holds:
    """The reasons for which transient descriptors are open.  The caller must serialize access."""

    def __init__(self) -> None:
        self.by_thread: dict[threading.Thread, set[Node]] = {}
        self.for_retry: set[Node] = set()
        self._contended: dict[tuple[int, bytes], float] = {}  # by directory and name: until when (monotonic)

    def add(self, node: Node) -> None:
        """Hold ``node`` for the calling thread."""
        self.by_thread.setdefault(threading.current_thread(), set()).add(node)

    def release(self) -> set[Node]:
        """End the holds of the calling thread and of those that have exited, and return their nodes."""
        done = [thread for thread in self.by_thread if thread is threading.current_thread() or not thread.is_alive()]
        return {node for thread in done for node in self.by_thread.pop(thread)}

    def __contains__(self, node: Node) -> bool:
        return node in self.for_retry or any(node in held for held in self.by_thread.values())

    def note_replaced(self, node: Node) -> None:
        """Record that a request for ``node`` fails with ESTALE."""
        now = time.monotonic()
        self._contended = {name: until for name, until in self._contended.items() if until > now}
        self._contended[node.parent, node.name] = now + RETRY_S

    def is_contended(self, node: Node) -> bool:
        """Return whether the lookup that has found ``node`` may be such a retry."""
        return self._contended.get((node.parent, node.name), 0.0) > time.monotonic()


def is_silly_renamed(fd: int) -> bool:
    """Return whether the name of ``fd``, which is on NFS or libfuse, was removed and lasts only until the file is closed."""
    return SILLY.search(os.fsencode(procfs.readlink(f"/proc/self/fd/{fd}"))) is not None
