"""Keep ESTALE from the calls that make a name below a stale directory (:mod:`.stale_entries`).

Linux repeats mkdir(2), mknod(2), link(2) and symlink(2) after ESTALE, but not if it comes from the lookup of their new name. So the record
of a stale directory ends as soon as the host cannot reach it by a stale entry. Until then that lookup finds nothing, and the request that
follows it gets the ESTALE.
"""

from __future__ import annotations

import errno
import time
from collections.abc import Callable, Collection
from functools import partial

from mig import timeouts
from mig.homefs import protocol as p
from mig.homefs import threads
from mig.homefs.access_log import Do, Table
from mig.homefs.callers import CREATES, AskCaller
from mig.homefs.coherence.cached_entries import ARRIVED_S
from mig.homefs.coherence.cached_metadata import StaleEntryError
from mig.homefs.coherence.invalidate import Invalidator
from mig.homefs.nodes import NodeTable
from mig.homefs.operations import Operations
from mig.homefs.request import Deferred, Request


class FreshPathLayer:
    """The layer of a mount's dispatch table for lookups below stale directories.

    ``are_invalidated`` tells whether the host has invalidated all stale entries.  ``restart_lookup`` is that of
    :class:`mig.homefs.mount.Mount`.
    """

    def __init__(
        self, operations: Operations, ask: AskCaller, are_invalidated: Callable[[], bool], restart_lookup: Callable[..., None]
    ) -> None:
        self._o, self._ask, self._are_invalidated, self._restart_lookup = operations, ask, are_invalidated, restart_lookup

    def wrap(self, table: Table) -> Table:
        """Return ``table`` with a wrapped LOOKUP."""
        return table | {p.LOOKUP: partial(self._lookup, table[p.LOOKUP])}

    def _lookup(self, inner: Do, r: Request) -> bytes | int | Deferred:
        try:
            return self._forget_stale(inner, r) if self._o.nodes.has_stale_nodes() and not r.cache & p.IS_PREFETCH else inner(r)
        except StaleEntryError:
            # the keeper cannot answer while it waits for a request of its own, which is root's
            if not r.uid or not self._o.keeper_answers or r.cache & p.IS_PREFETCH:
                raise
            return self._fail(r.node, r.pid)

    def _forget_stale(self, inner: Do, r: Request) -> bytes | int | Deferred:
        nodes, began = self._o.nodes, time.monotonic()
        if not self._are_invalidated():
            return inner(r)
        nodes.forget_stale([stale for stale in nodes.stale_entries_to(r.node) if stale.until < began])
        reply = inner(r)
        # The keeper's lookup, which is root's, follows the invalidation too closely for a path walk that was under way.
        node = nodes.by_id.get(p.U64.unpack_from(reply)[0]) if r.uid and isinstance(reply, bytes) else None
        if node is not None and not node.regular:
            nodes.forget_stale([stale for stale in nodes.stale_entries_to(node.id) if stale.since < began])
        return reply

    def _fail(self, directory: int, tid: int) -> Deferred:
        error = errno.ESTALE

        def begin(answer: Callable[[], None]) -> None:
            def is_missing() -> None:
                nonlocal error
                error = errno.ENOENT
                answer()

            restart = threads.Once(partial(self._restart_lookup, answer, locked=True, node=directory))
            cancel = threads.start("creates", restart, after_s=ARRIVED_S)  # the keeper may be waiting for the directory's lock

            def heard(creates: bool) -> None:
                cancel()
                restart(is_missing if creates else None)

            self._ask(CREATES, tid, 0, heard)

        def reply() -> bytes:
            raise OSError(error, "the directory may have been reached through a stale entry")

        return Deferred(begin, reply)


def after_aliases(
    nodes: NodeTable, invalidator: Invalidator, directories: Collection[int], answer: Callable[[], None], warn: Callable[[str], None]
) -> None:
    """Call ``answer`` once the entries that a request in ``directories`` has made stale in their aliases are invalidated.

    See :mod:`mig.homefs.bind_mounts`.  If the host takes too long, ``warn`` tells the user.
    """
    aliases = {alias.id for node in map(nodes.by_id.get, directories) if node is not None for alias in nodes.aliases(node.key)}
    if not (others := aliases.difference(directories)) or not (pending := others & invalidator.pending_nodes(entries_only=True)):
        return answer()

    def give_up() -> None:
        what = f"it has removed or replaced a name that a bind mount also shows in {nodes.known_path(min(pending))}"
        warn(f"{what}, while its host did not answer; there it may still have found the old one; check its results")
        answer()

    invalidator.after_entries(answer, timeouts.NOTICED(), give_up)
