"""Nodes on NFS, where a descriptor is neither harmless nor a hold on its inode.

Linux does not remove a name that has any descriptor, even an ``O_PATH`` one.  It renames the file to ``.nfsXXXX`` until the last close
(*silly rename*), so listings show it and ``rmdir`` fails.  The descriptor of a file or symbolic link is therefore *transient*: it lasts
only while a request uses the node, or the guest has it open.  The host's relay orders the last close before whatever follows it.

Another client can delete a file in spite of a descriptor, and the server may give its inode number to the next one.
"""

from __future__ import annotations

import errno
import os
import re
import threading
from collections import Counter

from mig.homefs.node import Node
from mig.kernel import libc, procfs

CONTENDED_S = 0.2
"""Seconds for which a lookup holds a file that was just replaced under a request.  The host's kernel retries only once after ESTALE."""
_SILLY = re.compile(rb"/\.nfs[0-9a-f]{24}$")


class Holds:
    """The transient nodes that each thread is using.  The caller must serialize access."""

    def __init__(self) -> None:
        self.by_thread: dict[threading.Thread, set[Node]] = {}
        self._counts = Counter[Node]()

    def add(self, node: Node) -> None:
        """Hold ``node`` for the calling thread."""
        if node not in (own := self.by_thread.setdefault(threading.current_thread(), set())):
            own.add(node)
            self.acquire(node)

    def take(self) -> list[Node]:
        """Return the nodes of the calling thread and of those that have ended.  Each needs a :meth:`release`."""
        done = [thread for thread in self.by_thread if thread is threading.current_thread() or not thread.is_alive()]
        return [node for thread in done for node in self.by_thread.pop(thread)]

    def acquire(self, node: Node) -> None:
        """Hold ``node`` until a :meth:`release`."""
        self._counts[node] += 1

    def release(self, node: Node) -> bool:
        """End one hold, and return whether it was the last."""
        self._counts[node] -= 1
        return not self._counts[node] and not self._counts.pop(node)


def is_silly_renamed(fd: int) -> bool:
    """Return whether the name of ``fd``, which is on NFS, was removed and lasts only until the file is closed."""
    return _SILLY.search(os.fsencode(procfs.readlink(f"/proc/self/fd/{fd}"))) is not None


def is_deleted(fd: int) -> bool:
    """Return whether the server no longer has the file ``fd``."""
    try:
        libc.size(f"/proc/self/fd/{fd}", cached=False)
    except OSError as e:
        return e.errno in (errno.ESTALE, errno.ENOENT)
    return False
