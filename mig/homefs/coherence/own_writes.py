"""Confirm to a host's relay (``mig/relay/own_writes.c``) that only the guest has changed a file, so that the host can keep its contents.

A writer at home is noticed when it opens the file.  A truncate(2) needs no open, and the guest's next write can hide it in the attributes.
fanotify tells who has made a change, so it watches the one file for which the relay has asked last.
"""

from __future__ import annotations

import contextlib
import threading
from functools import partial

from mig.homefs import protocol as p
from mig.homefs.access_log import Do, Table
from mig.homefs.coherence.contents import SharingTracker
from mig.homefs.nodes import NodeTable
from mig.homefs.request import Deferred, Request
from mig.kernel import fanotify, inotify


class OwnWriteLayer:
    """The layer of a mount's dispatch table that marks the reply to a GETATTR which asks for that confirmation."""

    def __init__(self, nodes: NodeTable, sharing: SharingTracker) -> None:
        self._nodes, self._sharing = nodes, sharing
        self._watcher: fanotify.ChangeWatcher | None = None
        self._watched: tuple[int, int] | None = None  # the node, and its exclusive generation
        self._lock = threading.Lock()

    def wrap(self, table: Table) -> Table:
        """Return ``table`` with the handler of this layer."""
        return table | {p.GETATTR: partial(self._getattr, table[p.GETATTR])}

    def close(self) -> None:
        """Stop watching."""
        with self._lock:
            if self._watcher is not None:
                self._watcher.close()
            self._watcher = self._watched = None

    def _getattr(self, inner: Do, r: Request) -> bytes | int | Deferred:
        if r.cache & p.WANTS_DELEGATION:
            with self._lock, contextlib.suppress(OSError):  # no fanotify group is left, or the file system has no file handles
                r.unique |= p.DELEGATED * self._has_only_own_changes(r.node)
        return inner(r)

    def _has_only_own_changes(self, number: int) -> bool:
        """Return whether no other process has changed a node since the last call, which must have been for the same."""
        node, was, self._watched = self._nodes.get(number), self._watched, None
        if node.is_remote or not (generation := self._sharing.exclusive_generation(node.key)):
            return False
        self._watcher = self._watcher or fanotify.ChangeWatcher()
        if was != (number, generation):
            self._watcher.clear()
            self._watcher.add(f"/proc/self/fd/{node.fd}", inotify.IN_MODIFY, is_directory=False)
        others = [change for change in self._watcher.read() if not change.is_own]
        self._watched = number, generation
        return was == self._watched and not others
