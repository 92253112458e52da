"""What a restart from a checkpoint does with the guest's connections to services."""

from __future__ import annotations

import os
import socket
from collections.abc import Callable, Mapping

from mig.channels.sockets import SocketEnd


class ServiceMarks:
    """The state of the connections at each checkpoint mark."""

    def __init__(self) -> None:
        self._passed: dict[int, dict[int, int]] = {}  # bytes transferred, by mark and connection
        self._logs: dict[int, socket.socket] = {}  # duplicates, because a killed cell closes its connections
        self.repeats_log = False
        """Whether the guest had logged anything after the mark of the last :meth:`rewind`."""

    def __contains__(self, number: int) -> bool:
        return number in self._passed

    def mark(self, number: int, ends: Mapping[int, SocketEnd]) -> None:
        """Record the connections ``ends``, by ID, at the mark ``number``."""
        self._passed[number] = {i: end.passed for i, end in ends.items()}
        for i, end in ends.items():
            if end.is_log and not end.closed and i not in self._logs:
                self._logs[i] = _duplicate(end.end)

    def forget(self, before: int) -> None:
        """Drop the marks with numbers below ``before``, or with -1 all."""
        self._passed = {n: passed for n, passed in self._passed.items() if n >= before >= 0}
        for i in self._logs.keys() - {i for passed in self._passed.values() for i in passed}:
            self._logs.pop(i).close()

    def rewind(self, to: int, ends: Mapping[int, SocketEnd], reopen: Callable[[int, socket.socket], None]) -> None:
        """Close each connection that was made or used after the mark ``to``, except those to a log, and drop the later marks.

        ``reopen`` gets the ID and the socket of each connection to a log that has been closed since.
        """
        then, logs = self._passed[to], self._passed[to].keys() & self._logs.keys()
        self.repeats_log = any(i not in ends or ends[i].passed != then[i] for i in logs)
        for i, end in ends.items():
            end.detach() if i in logs or end.passed == then.get(i) else end.break_off()
        for i in logs - ends.keys():
            reopen(i, _duplicate(self._logs[i]))
        self._passed = {n: passed for n, passed in self._passed.items() if n <= to}


def _duplicate(s: socket.socket) -> socket.socket:
    return socket.socket(fileno=os.dup(s.fileno()))  # socket.dup would clear O_NONBLOCK, also for the other holders
