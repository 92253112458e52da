"""Tell the keeper which process a PID file names when the guest opens it.

The guest cannot see a process at home, and would take its PID file for stale. Only a check by kill(2) can be traced, but not one of /proc.
"""

from __future__ import annotations

import contextlib
import os
import re
from collections.abc import Callable
from functools import partial

from mig.homefs import protocol as p
from mig.homefs.access_log import Do, Table
from mig.homefs.callers import READS_PID, AskCaller
from mig.homefs.operations import Operations
from mig.homefs.request import Deferred, Request

_NAME = re.compile(rb"(.*[._-])?(pid|lock|lck)(file)?", re.IGNORECASE)
_CONTENTS = re.compile(rb"\s*([1-9]\d{0,6})(?:[\s:@,].*)?", re.DOTALL)
_MAX_SIZE = 16


def is_pid_file(name: bytes) -> bool:
    """Return whether a file called ``name`` may hold a PID."""
    return _NAME.fullmatch(name) is not None


class PidFileLayer:
    """The layer of a mount's dispatch table that holds the OPEN of a PID file until the keeper knows the PID."""

    def __init__(self, operations: Operations, ask: AskCaller) -> None:
        self._o, self._ask = operations, ask
        self._last = 0

    def wrap(self, table: Table) -> Table:
        """Return ``table`` with a wrapped OPEN handler."""
        return table | {p.OPEN: partial(self._open, table[p.OPEN])}

    def _open(self, inner: Do, r: Request) -> bytes | int | Deferred:
        reply, node = inner(r), self._o.nodes.get(r.node)
        if not is_pid_file(node.name) or not self._o.keeper_answers or self._o.arrival.is_restoring(r.uid):
            return reply
        begin, opened = (reply.begin, reply.reply) if isinstance(reply, Deferred) else (self._o.in_order, reply)
        if not isinstance(opened, bytes) or (pid := self._pid_in(p.U64.unpack_from(opened)[0])) in (0, self._last):
            return reply
        self._last, tid = pid, r.pid

        def after_query(answer: Callable[[], None]) -> None:
            def heard(_: bool) -> None:
                begin(answer)

            self._ask(READS_PID, tid, node.number, heard, str(pid))

        return Deferred(after_query, opened)

    def _pid_in(self, handle: int) -> int:
        with contextlib.suppress(OSError):  # it is open only for writing
            if not (f := self._o.handles.file(handle)).generated and (found := _CONTENTS.fullmatch(os.pread(f.fd, _MAX_SIZE, 0))):
                return int(found[1])
        return 0
