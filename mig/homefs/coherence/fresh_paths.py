"""End the record of a stale directory without ESTALE, once the host cannot reach it by a stale entry (:mod:`.stale_entries`).

Linux repeats mkdir(2), mknod(2), link(2) and symlink(2) after ESTALE, but not if it comes from the lookup of their new name.
"""

from __future__ import annotations

import time
from collections.abc import Callable, Collection

from mig import timeouts
from mig.homefs import protocol as p
from mig.homefs.access_log import Table
from mig.homefs.coherence.invalidate import Invalidator
from mig.homefs.nodes import NodeTable
from mig.homefs.request import Deferred, Request


def wrap(nodes: NodeTable, are_invalidated: Callable[[], bool], table: Table) -> Table:
    """Return ``table`` with a wrapped LOOKUP.  ``are_invalidated`` tells whether the host has invalidated all stale entries."""
    inner = table[p.LOOKUP]

    def lookup(r: Request) -> bytes | int | Deferred:
        if not nodes.has_stale_nodes() or r.cache & p.IS_PREFETCH:
            return inner(r)
        began = time.monotonic()
        if not are_invalidated():
            return inner(r)
        nodes.forget_stale([stale for stale in nodes.stale_entries_to(r.node) if stale.until < began])
        reply = inner(r)
        # The keeper's lookup, which is root's, follows the invalidation too closely for a path walk that was under way.
        node = nodes.by_id.get(p.U64.unpack_from(reply)[0]) if r.uid and isinstance(reply, bytes) else None
        if node is not None and not node.regular:
            nodes.forget_stale([stale for stale in nodes.stale_entries_to(node.id) if stale.since < began])
        return reply

    return table | {p.LOOKUP: lookup}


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
