"""A file that the guest reaches both on a writable and on a read-only mount.

It has used both names (:mod:`mig.homefs.bind_mounts`), or the file was passed into its sandbox (``bwrap --ro-bind / / job > log``).
The host has one inode for both, which home serves through the writable mount. Only a LOOKUP tells that a call uses the read-only name.
That entry is therefore never cached, and the keeper is asked about each lookup.
"""

from __future__ import annotations

import errno
import os
from collections.abc import Callable
from functools import partial

from mig.homefs import protocol as p
from mig.homefs.access_log import Do, Table
from mig.homefs.callers import MODIFIES, AskCaller
from mig.homefs.operations import Deferred, Operations, Request
from mig.homefs.special.synthetic import SyntheticFiles


class ReadOnlyNameLayer:
    """The layer of a mount's dispatch table that fails such a lookup with EROFS if its system call would modify the file."""

    def __init__(self, operations: Operations, synthetic: SyntheticFiles, ask: AskCaller, is_guest: Callable[[int], bool]) -> None:
        """``is_guest``: whether a request with this uid may be the guest's own, not CRIU's."""
        self._o, self._synthetic, self._ask, self._is_guest = operations, synthetic, ask, is_guest

    def wrap(self, table: Table) -> Table:
        """Return ``table`` with a wrapped LOOKUP handler."""
        return table | {p.LOOKUP: partial(self._lookup, inner=table[p.LOOKUP])}

    def _lookup(self, r: Request, inner: Do) -> bytes | int | Deferred:
        reply = inner(r)
        if not isinstance(reply, bytes):
            return reply
        node = self._o.nodes.by_id.get(p.U64.unpack_from(reply)[0])
        if node is None or not (node.has_read_only_name or self._synthetic.outside.get(node.key)):
            return reply
        if not self._o.keeper_answers or not self._is_guest(r.uid) or self._o.is_toolbox(r.node):
            return reply
        name = b"/proc/self/fd/%d/%s" % (self._o.nodes.get(r.node).fd, p.name_at(r.body))
        return self._checked(node.id, r.pid, reply) if os.statvfs(name).f_flag & os.ST_RDONLY else reply

    def _checked(self, number: int, tid: int, entry: bytes) -> Deferred:
        is_refused = False

        def begin(answer: Callable[[], None]) -> None:
            def heard(modifies: bool) -> None:
                nonlocal is_refused
                is_refused = modifies
                self._o.in_order(answer)

            self._ask(MODIFIES, tid, 0, heard)

        def reply() -> bytes:
            if not is_refused:
                return entry
            self._o.nodes.forget(number, 1)
            raise OSError(errno.EROFS, "the name is on a read-only mount")

        return Deferred(begin, reply)
