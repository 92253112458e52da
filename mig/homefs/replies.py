"""The sending side of a request connection.

Each send wakes both relays, which costs more than most requests.  So a reply for which no call of the guest waits, that to a prefetch or
SYNC, is delayed until the next one, like TCP's acknowledgements.  A timer bounds the delay, because the next request may block.
"""

from __future__ import annotations

import contextlib
import socket
import threading
import time

DELAY_S = 0.02
_IDLE_TICKS = 50
"""The number of periods without a delayed reply after which the timer's thread exits."""


class ReplySender:
    """Sends whole messages on ``sock``, in order.  Thread-safe.  Sending raises ``OSError`` if the connection is broken."""

    def __init__(self, sock: socket.socket) -> None:
        self._sock, self._lock = sock, threading.Lock()
        self.delayed: list[bytes] = []
        self._ticks = 0  # left to the timer; 0: it has no thread

    def sendall(self, message: bytes | memoryview = b"") -> None:
        """Send the delayed replies, and then ``message``."""
        with self._lock:
            if self.delayed:
                message, self.delayed = b"".join([*self.delayed, message]), []
            if message:
                self._sock.sendall(message)

    def delay(self, message: bytes) -> None:
        """Keep ``message`` for the next :meth:`sendall`."""
        with self._lock:
            self.delayed.append(message)

    def send_soon(self) -> None:
        """Have the delayed replies sent within :data:`DELAY_S`."""
        with self._lock:
            has_thread, self._ticks = self._ticks > 0, _IDLE_TICKS
        try:
            if not has_thread:
                threading.Thread(target=self._tick, name="replies", daemon=True).start()
        except RuntimeError:  # no thread can be started
            self._ticks = 0
            self.sendall()

    def _tick(self) -> None:
        is_last = False
        while not is_last:
            time.sleep(DELAY_S)
            with self._lock:
                self._ticks -= 1
                is_last = not self._ticks
            with contextlib.suppress(OSError):  # the connection's own thread gets the error too
                self.sendall()
