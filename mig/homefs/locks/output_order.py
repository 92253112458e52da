"""Deliver a guest's output before it releases a lock, if other processes write to the same pipe.

Parallel jobs take a lock to print in turns (``flock LOCK cat result``, ``make -O``). Their output is buffered on its way home, and would be
interleaved with that of the next holder. A *mutex* here is a file on which the guest has requested an exclusive lock from its first byte,
with a blocking call. That leaves out the locks of SQLite and HDF5.
"""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import replace
from functools import partial

from mig.homefs import protocol as p
from mig.homefs import threads
from mig.homefs.access_log import Do, Table
from mig.homefs.callers import FLUSH_OUTPUT, AskCaller
from mig.homefs.operations import Operations
from mig.homefs.request import Deferred, Request
from mig.kernel import syscalls as sc


class OutputOrderLayer:
    """The layer of a mount's dispatch table that holds the close of a locked mutex. ``is_shared``: whether the guest shares an output."""

    def __init__(self, operations: Operations, ask: AskCaller, is_shared: Callable[[], bool]) -> None:
        self._o, self._ask, self._is_shared = operations, ask, is_shared

    def wrap(self, table: Table) -> Table:
        """Return ``table`` with a wrapped FLUSH handler."""
        return table | {p.FLUSH: partial(self._flush, table[p.FLUSH])}

    def on_lock(self, r: Request, execute: Callable[[int], None], *, wait: bool) -> None:
        """Call ``execute``, in any thread, when the lock request ``r`` may proceed. It gets the marks for the reply."""
        _, _, start, _, kind, *_ = p.LK_IN.unpack_from(r.body)
        node = self._o.nodes.by_id.get(r.node)
        if node is None or not self._is_ordered(r):
            execute(0)
        elif node.is_mutex and kind != sc.F_WRLCK:
            self._after_output(partial(execute, 0))
        elif not node.is_mutex and wait and (kind, start) == (sc.F_WRLCK, 0):
            node.is_mutex = True
            execute(p.DROP_ALL)  # the host must no longer close it by itself
        else:
            execute(0)

    def _is_ordered(self, r: Request) -> bool:
        return self._is_shared() and self._o.keeper_answers and not r.cache & p.IS_ANSWERED and not self._o.databases.is_restoring(r.uid)

    def _flush(self, inner: Do, r: Request) -> bytes | int | Deferred:
        node = self._o.nodes.by_id.get(r.node)
        if node is None or not node.is_mutex or not self._is_ordered(r):
            return inner(r)
        later = replace(r, body=memoryview(bytes(r.body)))

        def reply() -> bytes:
            inner(later)
            return b""

        return Deferred(self._after_output, reply)

    def _after_output(self, then: Callable[[], None]) -> None:
        def flushed(_: bool) -> None:
            threads.start("unlock", then)  # it may ask the keeper again

        self._ask(FLUSH_OUTPUT, 0, 0, flushed)
