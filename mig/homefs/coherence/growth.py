"""Make a host's kernel adopt the size of a file that a process at home has extended, before the guest reads or maps it.

If an invalidation arrives during a LOOKUP or GETATTR, that kernel gives the reply to the program but keeps its old ``i_size``. A program
that maps the file up to the reported size would get SIGBUS, and a read a false end of file. FUSE_NOTIFY_STORE of the last byte always
raises ``i_size``, but would overwrite a dirty page. So it is sent at two points where there is none: when the file gets its first handle
for reading, and from then on ahead of each reply with a larger size. Those replies wait for it.
"""

from __future__ import annotations

import contextlib
import os
from collections.abc import Callable

from mig.homefs import protocol as p
from mig.homefs.coherence.contents import SharingTracker
from mig.homefs.coherence.invalidate import stale_file
from mig.homefs.handles import HandleTable, OpenFile
from mig.homefs.node import Node


class Growth:
    """The sender of new sizes to the host of one mount.  Its methods are called only for a ``size`` above ``Node.host_size``."""

    def __init__(self, handles: HandleTable, sharing: SharingTracker, notify: Callable[[list[bytes]], None]) -> None:
        self._handles, self._sharing, self._notify = handles, sharing, notify

    def opened(self, node: Node, f: OpenFile, size: int) -> None:
        """Raise the host's size of a file that has just got the handle ``f``, if that is its only one for reading."""
        if self._readers(node) == [f]:
            self._store(node, f, size)

    def reported(self, node: Node, size: int, *, is_own: bool) -> None:
        """Raise the host's size of an open file whose attributes are being sent.  ``is_own``: the guest is changing it right now."""
        if readers := self._readers(node):
            if not is_own and self._sharing.was_shared(node.key):
                self._store(node, readers[0], size)
            node.host_size = size

    def _readers(self, node: Node) -> list[OpenFile]:
        return [f for f in self._handles.of_node(node.id) if f.flags & os.O_ACCMODE != os.O_WRONLY]

    def _store(self, node: Node, reader: OpenFile, size: int) -> None:
        with contextlib.suppress(OSError):  # closed meanwhile
            if not reader.generated and (last := os.pread(reader.fd, 1, size - 1)):
                node.host_size, body = size, p.STORE_OUT.pack(node.id, size - 1, 1, 0) + last
                self._notify([p.OUT_HEADER.pack(p.OUT_HEADER.size + len(body), p.NOTIFY_STORE, 0) + body, stale_file(node.id)])
