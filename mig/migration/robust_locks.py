"""Protect the robust mutexes that a guest holds in a mapped file while it moves.

The frozen originals map the same file. Their exit would mark each such mutex as abandoned, and the next waiter would enter the critical
section alongside its owner.
"""

from __future__ import annotations

from collections.abc import Iterable

from mig import losses
from mig.kernel import procfs, robust
from mig.memory.frames import PAGE
from mig.memory.source.carrier import Carrier
from mig.memory.source.lazy_memory import LazyMemory


async def disown(pids: Iterable[int], carrier: Carrier) -> None:
    """Empty the robust futex lists of the frozen originals. Call this after the commit, before any of them exits.

    ``carrier`` keeps serving the affected pages with their original contents.
    """
    for pid in pids:
        heads = robust.in_use(pid)
        try:
            if heads and isinstance(carrier, LazyMemory) and (memory := carrier.source) and pid in (places := carrier.places or {}):
                pages = {at & -PAGE for head in heads for at in (head, head + robust.HEAD.size - 1)}
                await memory.save(places[pid], {page: memory.read(places[pid], page, PAGE) for page in pages})
            robust.empty(pid, heads)
        except OSError as e:
            if not procfs.is_dying(pid):
                losses.report(f"other processes may take its robust mutexes for abandoned after a move ({e})")
