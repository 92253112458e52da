"""fstat(2) of an ``O_PATH`` descriptor whose file has lost its name at home.

The host sends no OPEN for such a descriptor, so the request looks like a stat(2) through a stale directory entry. That is answered with
ESTALE, and the host repeats its lookup (:mod:`mig.homefs.coherence.stale_entries`). fstat(2) has no lookup to repeat and would fail.
"""

from __future__ import annotations

import os
from collections.abc import Callable
from functools import partial

from mig.homefs import protocol as p
from mig.homefs.access_log import Do, Table
from mig.homefs.callers import BY_DESCRIPTOR, AskCaller
from mig.homefs.coherence.cached_metadata import StaleEntryError
from mig.homefs.node import CacheTimeouts
from mig.homefs.operations import Deferred, InOrder, Operations, Request


class OPathLayer:
    """The layer of a mount's dispatch table that asks the keeper which of the two calls it is. ``restart_lookup`` precedes ESTALE."""

    def __init__(self, operations: Operations, validity: CacheTimeouts, ask: AskCaller, restart_lookup: InOrder) -> None:
        self._o, self._validity, self._ask, self._restart_lookup = operations, validity, ask, restart_lookup

    def wrap(self, table: Table) -> Table:
        """Return ``table`` with a wrapped GETATTR handler."""
        return table | {p.GETATTR: partial(self._getattr, inner=table[p.GETATTR])}

    def _getattr(self, r: Request, inner: Do) -> bytes | int | Deferred:
        try:
            return inner(r)
        except StaleEntryError:
            if r.uid == 0 or not self._o.keeper_answers:  # the keeper cannot answer while it waits for a request of its own
                raise
            return self._after_query(r.node, r.pid)

    def _after_query(self, number: int, tid: int) -> Deferred:
        by_descriptor = False

        def begin(answer: Callable[[], None]) -> None:
            def heard(yes: bool) -> None:
                nonlocal by_descriptor
                by_descriptor = yes
                (self._o.in_order if yes else self._restart_lookup)(answer)

            self._ask(BY_DESCRIPTOR, tid, 0, heard)

        def reply() -> bytes:
            if not by_descriptor:
                raise StaleEntryError
            node = self._o.nodes.get(number)
            if not self._o.expires_only and self._o.nodes.may_have_stale_name(number):
                what = f"it may have opened {self._o.nodes.known_path(number)} with O_PATH after home had removed or replaced it"
                self._o.warn(f"{what}, because its host has Linux before 6.2; run it on a newer one, or at home (mosrun -h)")
            return self._validity.attributes(node, os.stat(node.fd), keep=False)  # else the stale name would find them

        return Deferred(begin, reply)
