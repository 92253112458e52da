"""The asyncio event loop of all daemons and helpers, which tolerates the reuse of a descriptor number.

A cancelled ``sock_recv`` removes its reader only in the loop's next iteration. If its socket is closed at once, epoll forgets it while
the selector still lists its number. asyncio then takes a new socket with that number for registered, and never sees its data.
"""

from __future__ import annotations

import asyncio
import select
import selectors
import socket
from collections.abc import Coroutine
from typing import Any

from mig import losses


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


class _Loop(asyncio.SelectorEventLoop):
    def _sock_accept(self, fut: asyncio.Future[Any], sock: socket.socket) -> None:
        """Do nothing if the call was cancelled in this iteration. asyncio would accept a connection, log an error and drop it."""
        if not fut.done():
            super()._sock_accept(fut, sock)  # type: ignore[misc]

    def default_exception_handler(self, context: dict[str, Any]) -> None:
        super().default_exception_handler(context)
        if "handle" in context and "exception" in context:  # a callback, rather than a future that nobody has awaited
            losses.warn_unhandled(context["exception"])


def new() -> asyncio.AbstractEventLoop:
    """Return a new event loop."""
    return _Loop(_Selector())


async def readable(*fds: int) -> None:
    """Wait until one of ``fds`` is readable or at EOF."""
    loop, ready = asyncio.get_running_loop(), asyncio.Event()
    with select.epoll() as poll:  # unlike theirs, its number cannot be reused before a cancellation has removed the reader
        for fd in fds:
            poll.register(fd, select.EPOLLIN)
        loop.add_reader(poll, ready.set)
        try:
            await ready.wait()
        finally:
            loop.remove_reader(poll)


def run[T](main: Coroutine[Any, Any, T]) -> T:
    """Run ``main`` like ``asyncio.run``."""
    with asyncio.Runner(loop_factory=new) as runner:
        return runner.run(main)
