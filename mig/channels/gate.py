"""The host's side of input on demand: answers home's WANT once the guest waits to read, with a fallback if it never seems to wait."""

from __future__ import annotations

import asyncio
import errno
from collections.abc import Callable, Iterable

from mig.channels.demand import Demand, Matches, waiting
from mig.os_errors import shortage

FIRST_POLL, LAST_POLL = 0.002, 0.05
"""The first and the longest interval, in seconds, between polls of the guest while a WANT is pending; the interval doubles. Shorter
intervals reduce the input latency of a guest that was busy, but each poll costs a walk through /proc.
"""
_GONE = (errno.ENOENT, errno.ESRCH, errno.ENODEV)
"""The errors for a guest, or its cgroup, that has just gone."""


class Gate:
    """A poller that watches the guest from home's WANT until a thread waits for more input than it was already given.

    ``pids`` returns the guest's PIDs on this node, and ``empty`` whether all forwarded input has been read. Each WANT ends in one call
    of ``grant(n)``, or of ``on_timeout()`` if all input was read and no thread has waited for :attr:`timeout` seconds.
    """

    def __init__(
        self,
        pids: Callable[[], Iterable[int]],
        matches: Matches,
        empty: Callable[[], bool],
        grant: Callable[[int], None],
        timeout: float,
        on_timeout: Callable[[], None],
    ) -> None:
        self._pids, self._matches, self._empty, self._grant = pids, matches, empty, grant
        self._loop = asyncio.get_running_loop()
        self._timer: asyncio.TimerHandle | None = None
        self._granted: Demand | None = None
        self._served: Demand | None = None
        self._asked_at = 0.0
        self.timeout, self._on_timeout = timeout, on_timeout

    def ask(self) -> None:
        """Start polling the guest, because home has input."""
        self.forget()
        self._asked_at = self._loop.time()
        # Not at once: we are called for a frame of a connection, on which more frames may wait.
        self._timer = self._loop.call_later(0, self._poll, FIRST_POLL)

    def delivered(self) -> None:
        """Record that the bytes of the last grant were written.

        A terminal delivers them a moment later; until then the thread still seems to wait.
        """
        self._served, self._granted = self._granted, None

    def forget(self) -> None:
        """Cancel the pending WANT, and stop polling."""
        if self._timer is not None:
            self._timer.cancel()
            self._timer = None

    def _poll(self, pause: float) -> None:
        self._timer = None
        empty = self._empty()
        demand = self._demand() if empty else None
        if demand is None:
            if empty and self._loop.time() - self._asked_at >= self.timeout:
                self._on_timeout()
                return
            self._timer = self._loop.call_later(pause, self._poll, min(pause * 2, LAST_POLL))
            return
        self._granted = demand
        self._grant(demand.count)

    def _demand(self) -> Demand | None:
        try:
            for demand in waiting(list(self._pids()), self._matches):
                served = self._served
                if demand.tid == 0 or served is None or (demand.tid, demand.sleeps) != (served.tid, served.sleeps):
                    return demand
        except OSError as e:
            if e.errno not in _GONE and not shortage(e):  # the next poll tries again
                raise
        return None
