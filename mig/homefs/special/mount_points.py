"""Keep programs that were told to stay on one file system out of home's mount points.

A guest's root is one file system, so they cannot tell those by ``st_dev``, and would cross them.  The open fails with EXDEV instead.
"""

from __future__ import annotations

import errno
import logging
import os
from collections.abc import Callable

from mig.homefs import protocol as p
from mig.homefs.access_log import Table
from mig.homefs.callers import MUST_NOT_ENTER, AskCaller
from mig.homefs.nodes import NodeTable
from mig.homefs.operations import Deferred, Operations, Request

log = logging.getLogger(__name__)


class MountPointLayer:
    """The layer of a mount's dispatch table that keeps one-file-system programs (``find -xdev``) out of home's mount points."""

    def __init__(self, operations: Operations, ask: AskCaller, is_guest: Callable[[int], bool]) -> None:
        """``is_guest``: whether a request with this uid may be the guest's own, not CRIU's."""
        self._o, self._ask, self._is_guest = operations, ask, is_guest

    def wrap(self, table: Table) -> Table:
        """Return ``table`` with an OPENDIR handler that checks for mount points."""
        inner = table[p.OPENDIR]

        def opendir(r: Request) -> bytes | int | Deferred:
            reply = inner(r)
            if self._o.keeper_answers and self._is_guest(r.uid) and isinstance(reply, bytes) and _is_mount_point(self._o.nodes, r.node):
                return self._checked(r.node, r.pid, reply)
            return reply

        return table | {p.OPENDIR: opendir}

    def _checked(self, number: int, tid: int, opened: bytes) -> Deferred:
        node, refused = self._o.nodes.get(number), False

        def begin(answer: Callable[[], None]) -> None:
            def heard(must_not: bool) -> None:
                nonlocal refused
                refused = must_not
                self._o.in_order(answer)

            self._ask(MUST_NOT_ENTER, tid, node.number, heard)

        def reply() -> bytes:
            if not refused:
                return opened
            log.warning("a program that stays on one file system was kept out of the mount point %s", os.fsdecode(node.name))
            if self._o.handles.release(p.OPEN_OUT.unpack(opened)[0]) is not None:
                node.handles -= 1
            raise OSError(errno.EXDEV, "another file system")

        return Deferred(begin, reply)


def _is_mount_point(nodes: NodeTable, number: int) -> bool:
    node = nodes.get(number)
    above = nodes.by_id.get(node.parent)
    return above is not None and above.key[0] != node.key[0]
