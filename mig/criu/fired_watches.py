"""Mark the one-shot epoll entries that have fired, so that the restore disables them again (``mig/criu/epoll_files.c``).

CRIU would add them as entries for errors and hangups. A second thread could then be handed a connection that the first is still serving.
"""

from __future__ import annotations

import select
from collections.abc import Iterable
from typing import Any

from mig.kernel import epolls


def mark(entries: Iterable[Any]) -> bool:
    """Patch the epoll descriptors among the entries of ``files.img``, and return whether any has such an entry.

    The mark is an event that no file reports, so an older version's restore is not affected.
    """
    found = [e.epfd for e in entries if e.HasField("epfd") and any(epolls.has_fired(watch.events) for watch in e.epfd.tfd)]
    for epoll in found:
        epoll.tfd.sort(key=lambda watch: not epolls.has_fired(watch.events))
        for watch in epoll.tfd:
            if epolls.has_fired(watch.events):
                watch.events |= select.EPOLLMSG
    return bool(found)
