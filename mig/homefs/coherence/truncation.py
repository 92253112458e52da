"""Make a host's kernel adopt the size of a file that a process at home has shortened, before lseek(2) counts from its end.

That kernel discards a GETATTR that an invalidation overlaps (:mod:`.growth`), and no notification lowers ``i_size``. A later GETATTR does,
so the keeper repeats stat(2) while the reply is held (:data:`mig.homefs.callers.IS_TOO_LONG`).
"""

from __future__ import annotations

from collections.abc import Callable
from functools import partial

from mig.homefs import protocol as p
from mig.homefs.access_log import Do, Table
from mig.homefs.callers import IS_TOO_LONG, AskCaller
from mig.homefs.node import Node
from mig.homefs.operations import Operations
from mig.homefs.request import Deferred, Request


class TruncationLayer:
    """The layer of a mount's dispatch table that holds a GETATTR on a descriptor until the host knows that the file has shrunk."""

    def __init__(self, operations: Operations, ask: AskCaller) -> None:
        self._o, self._ask = operations, ask

    def wrap(self, table: Table) -> Table:
        """Return ``table`` with a wrapped GETATTR handler."""
        return table | {p.GETATTR: partial(self._getattr, table[p.GETATTR])}

    def _getattr(self, inner: Do, r: Request) -> bytes | int | Deferred:
        reply = inner(r)
        node = self._o.nodes.by_id.get(r.node)
        if node is None or not node.has_shrunk or not isinstance(reply, bytes) or not p.U32.unpack_from(r.body)[0] & p.GETATTR_FH:
            return reply
        if not self._o.keeper_answers or self._o.arrival.is_restoring(r.uid):
            return reply
        return Deferred(partial(self._after_query, node, r.pid), reply)

    def _after_query(self, node: Node, tid: int, answer: Callable[[], None]) -> None:
        def heard(is_too_long: bool) -> None:
            node.has_shrunk |= is_too_long
            self._o.in_order(answer)

        node.has_shrunk = False
        self._ask(IS_TOO_LONG, tid, node.number, heard, str(node.host_size))
