"""Merges a flood of one standard signal, which would otherwise arrive faster than it is delivered and delay home's other messages."""

from __future__ import annotations

import socket

from mig import wire
from mig.messages.children import ChildSignal
from mig.messages.home import Signal
from mig.network.sockets import unread

_FIRST_REAL_TIME = 32
_MESSAGE_BYTES = 256
"""More than the size of a signal's message."""


class FloodFilter:
    """Filters the messages that are read from ``link``. Like the kernel, it merges only signals that were pending at the same time."""

    def __init__(self, link: socket.socket) -> None:
        self._link = link
        self._last: wire.Map | None = None
        self._waiting = 0
        """How many messages had certainly arrived before ``_last`` was delivered."""

    def absorbs(self, m: wire.Map) -> bool:
        """Return whether ``m`` is to be dropped, because the same signal was delivered after ``m`` had arrived."""
        m = m | {"serial": None}
        if self._waiting and m == self._last:
            self._waiting -= 1
            return True
        is_standard = m.get("op") in (Signal.op, ChildSignal.op) and m.get("sig") in range(_FIRST_REAL_TIME)
        self._last, self._waiting = m, unread(self._link) // _MESSAGE_BYTES if is_standard else 0
        return False
