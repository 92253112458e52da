"""Make a host's kernel adopt the size of an open file that a process at home has extended.

If an invalidation arrives during a GETATTR, that kernel gives the reply to the program but keeps its old ``i_size``. A program that maps
the file up to the reported size would get SIGBUS, and a read a false end of file. FUSE_NOTIFY_STORE of the last byte always raises
``i_size``. It must only be sent for a byte beyond the host's end of file, because it would overwrite a dirty page.
"""

from __future__ import annotations

import contextlib
import os
from collections.abc import Callable
from functools import partial

from mig.homefs import protocol as p
from mig.homefs.access_log import Do, Table
from mig.homefs.coherence.contents import SharingTracker
from mig.homefs.coherence.invalidate import stale_file
from mig.homefs.node import Node
from mig.homefs.operations import Deferred, Operations, Request


class GrowthLayer:
    """The layer of a mount's dispatch table that sends the new size ahead of a GETATTR reply. That reply waits for ``notify``."""

    def __init__(self, operations: Operations, sharing: SharingTracker, notify: Callable[[list[bytes]], None]) -> None:
        self._o, self._sharing, self._notify = operations, sharing, notify

    def wrap(self, table: Table) -> Table:
        """Return ``table`` with a wrapped GETATTR handler."""
        return table | {p.GETATTR: partial(self._getattr, table[p.GETATTR])}

    def _getattr(self, inner: Do, r: Request) -> bytes | int | Deferred:
        node = self._o.nodes.by_id.get(r.node)
        if node is None or not node.handles:
            return inner(r)
        known, changed, reply = node.host_size, node.changed, inner(r)
        size = node.sent_version[2] if node.sent_version else 0
        if size > known and node.changed == changed and self._sharing.was_shared(node.key):
            self._extend(node, size)
        return reply

    def _extend(self, node: Node, size: int) -> None:
        readers = [f for f in list(self._o.handles.files.values()) if f.node == node.id and f.flags & os.O_ACCMODE != os.O_WRONLY]
        with contextlib.suppress(OSError):  # closed meanwhile
            if readers and (last := os.pread(readers[0].fd, 1, size - 1)):
                body = p.STORE_OUT.pack(node.id, size - 1, 1, 0) + last
                self._notify([p.OUT_HEADER.pack(p.OUT_HEADER.size + len(body), p.NOTIFY_STORE, 0) + body, stale_file(node.id)])
