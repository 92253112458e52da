"""Let the keeper examine a process before it reads home's CPU count, if its host has more (:mod:`mig.cell.resources.cpu_confinement`)."""

from __future__ import annotations

from collections.abc import Callable
from functools import partial

from mig.cpu import numbers
from mig.homefs import protocol as p
from mig.homefs.access_log import Do, Table
from mig.homefs.callers import COUNTS_CPUS, AskCaller
from mig.homefs.operations import Operations
from mig.homefs.request import Deferred, Request

_DIRECTORY, _FILES = b"cpu", (b"online", b"possible", b"present")


class CpuCountLayer:
    """The layer of a mount's dispatch table that holds such a read, or the listing with which glibc before 2.34 counts."""

    def __init__(self, operations: Operations, ask: AskCaller) -> None:
        self._o, self._ask = operations, ask

    def wrap(self, table: Table) -> Table:
        """Return ``table`` with wrapped READ and OPENDIR handlers."""
        return table | {op: partial(self._serve, table[op]) for op in (p.READ, p.OPENDIR)}

    def _serve(self, inner: Do, r: Request) -> bytes | int | Deferred:
        reply, node = inner(r), self._o.nodes.by_id.get(r.node)
        if node is None or not node.virtual or isinstance(reply, Deferred) or not reply or self._o.arrival.is_restoring(r.uid):
            return reply
        directory = self._o.nodes.by_id.get(node.parent) if node.name in _FILES else node
        if directory is None or directory.name != _DIRECTORY or (homes := numbers.count()) >= self._o.arrival.cpus:
            return reply
        tid, number = r.pid, node.number

        def after_query(answer: Callable[[], None]) -> None:
            self._ask(COUNTS_CPUS, tid, number, lambda _: answer(), str(homes))

        return Deferred(after_query, reply if isinstance(reply, bytes) else bytes(r.data[:reply]))
