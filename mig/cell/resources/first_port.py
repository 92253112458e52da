"""Holds back a guest's output from its first ``listen`` or UDP ``bind`` until home routes its packets.

Home has no rules for a guest that has not used the network. A client that learned of the port by then would be refused, or lose its
datagrams. :mod:`mig.cell.resources.output_order` applies the barrier.
"""

from __future__ import annotations

import asyncio
import contextlib
import select
from collections.abc import Callable, Sequence

from mig.kernel.tracepoints import Recorder


class FirstPort:
    """The barrier of one stay. ``has_sockets`` tells whether the guest has a TCP or UDP socket with a port."""

    def __init__(self, has_sockets: Callable[[], bool]) -> None:
        self._has_sockets = has_sockets
        self.is_wanted = asyncio.Event()
        """Set when the guest needs its tunnel."""
        self._calls: Sequence[Recorder] = ()
        self._epoll: select.epoll | None = None
        self._routed: asyncio.Future[None] | None = None

    def watch(self, calls: Sequence[Recorder], epoll: select.epoll) -> None:
        """Look for sockets after each of these ``calls``, which make ``epoll`` ready for one poll."""
        self._calls, self._epoll = calls, epoll
        for recorder in calls:
            epoll.register(recorder.fds[0], select.EPOLLIN)

    def barrier(self) -> asyncio.Future[None] | None:
        """Return what the guest's output must wait for, if anything."""
        if self._routed is None and [recorder.take() for recorder in self._calls if recorder.has_news] and self._has_sockets():
            self._routed = asyncio.get_running_loop().create_future()
            self.is_wanted.set()
        return self._routed

    def release(self) -> None:
        """End the barrier for good. Idempotent."""
        calls, routed, self._calls, self._routed = self._calls, self._routed, (), None
        for fd in (fd for recorder in calls for fd in recorder.fds):
            assert self._epoll is not None
            with contextlib.suppress(ValueError):  # it is closed
                self._epoll.unregister(fd)
        if routed is not None:
            routed.set_result(None)
