"""Tell the keeper when the guest reads or follows a symbolic link to /, /proc or /proc/PID.

The guest cannot see a process at home there, and the keeper's tracepoints see only the path that it has passed, not where that leads.
"""

from __future__ import annotations

import os
import re
from collections.abc import Callable
from functools import partial

from mig.homefs import protocol as p
from mig.homefs.access_log import Do, Table
from mig.homefs.callers import LINKS_TO_PROC, LINKS_TO_ROOT, AskCaller
from mig.homefs.operations import Operations
from mig.homefs.request import Deferred, Request
from mig.kernel import procfs

_TARGET = re.compile(rb"/+(proc(?:/([1-9]\d{0,6})(?:/.*)?)?)?", re.DOTALL)


class ProcLinkLayer:
    """The layer of a mount's dispatch table that holds the READLINK of such a link until the keeper knows of it."""

    def __init__(self, operations: Operations, ask: AskCaller) -> None:
        self._o, self._ask = operations, ask
        self.is_any_cached = False
        """Whether the host has such a link in its cache, where the mount's next guest would follow it unnoticed."""

    def wrap(self, table: Table) -> Table:
        """Return ``table`` with a wrapped READLINK handler."""
        return table | {p.READLINK: partial(self._readlink, table[p.READLINK])}

    def _readlink(self, inner: Do, r: Request) -> bytes | int | Deferred:
        target = inner(r)
        if not isinstance(target, bytes) or (b"proc" not in target.split(b"/") and target.strip(b"./")):
            return target
        node, tid = self._o.nodes.get(r.node), r.pid
        directory = b"/" if target.startswith(b"/") else os.path.dirname(os.fsencode(procfs.readlink(f"/proc/self/fd/{node.fd}")))
        if (found := _TARGET.fullmatch(os.path.normpath(os.path.join(directory, target)))) is None:
            return target
        self.is_any_cached = True
        if not self._o.keeper_answers or self._o.arrival.is_restoring(r.uid):
            return target
        what, pid = LINKS_TO_PROC if found[1] else LINKS_TO_ROOT, int(found[2] or 0)

        def after_query(answer: Callable[[], None]) -> None:
            self._ask(what, tid, node.number, lambda _: self._o.in_order(answer), str(pid))

        return Deferred(after_query, target)
