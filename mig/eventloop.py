"""The asyncio event loop of all daemons and helpers, which tolerates the reuse of a descriptor number.

A cancelled ``sock_recv`` removes its reader only in the loop's next iteration. If its socket is closed at once, epoll forgets it while
the selector still lists its number. asyncio then takes a new socket with that number for registered, and never sees its data.
"""

from __future__ import annotations

import asyncio
import selectors
from collections.abc import Coroutine
from typing import Any, TypeVar

T = TypeVar("T")


class _Selector(selectors.EpollSelector):
    def modify(self, fileobj: Any, events: int, data: Any = None) -> selectors.SelectorKey:
        """Register the number anew if it gets a reader or writer, because it may stand for another file by now."""
        old = self.unregister(fileobj)
        try:
            return self.register(fileobj, events, data)
        except OSError:
            if events == old.events or events & ~old.events:
                raise
            return old  # a closed file has lost one of two waiters; the removal of the other finds nothing to do


def new() -> asyncio.AbstractEventLoop:
    """Return a new event loop."""
    return asyncio.SelectorEventLoop(_Selector())


async def readable(*fds: int) -> None:
    """Wait until one of ``fds`` is readable or at EOF."""
    loop, ready = asyncio.get_running_loop(), asyncio.Event()
    try:
        for fd in fds:
            loop.add_reader(fd, ready.set)
        await ready.wait()
    finally:
        for fd in fds:
            loop.remove_reader(fd)


def run(main: Coroutine[Any, Any, T]) -> T:
    """Run ``main`` like ``asyncio.run``."""
    with asyncio.Runner(loop_factory=new) as runner:
        return runner.run(main)
