"""Robust mutexes that the guest holds in a mapped file while it moves.

The frozen processes that it leaves behind map the same file.  Their end would mark each such mutex as abandoned, and the next waiter would
enter the critical section beside its owner.
"""

from __future__ import annotations

import logging
from collections.abc import Iterable

from mig.kernel import robust
from mig.memory.frames import PAGE
from mig.memory.source.carrier import Carrier
from mig.memory.source.lazy_memory import LazyMemory

log = logging.getLogger(__name__)


async def disown(pids: Iterable[int], carrier: Carrier) -> None:
    """After the commit, before any of these frozen originals ends.  ``carrier`` still serves their memory as it was."""
    for pid in pids:
        heads = robust.in_use(pid)
        try:
            if heads and isinstance(carrier, LazyMemory) and (memory := carrier.source) and pid in (places := carrier.places or {}):
                pages = {at & -PAGE for head in heads for at in (head, head + robust.HEAD.size - 1)}
                await memory.save(places[pid], {page: memory.read(places[pid], page, PAGE) for page in pages})
            robust.empty(pid, heads)
        except OSError as e:
            log.error("robust mutexes of process %d may be taken for abandoned: %s", pid, e)
