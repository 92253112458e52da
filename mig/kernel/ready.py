"""Wait for descriptors outside an event loop. This uses poll(2), because select(2) fails for descriptors above 1023."""

from __future__ import annotations

import select
import socket


def readable[F: int | socket.socket](*files: F, seconds: float | None = None) -> list[F]:
    """Wait until some of ``files`` are readable or at EOF, and return those. Return an empty list after ``seconds``."""
    poll = select.poll()
    for f in files:
        poll.register(f, select.POLLIN)
    found = {fd for fd, _ in poll.poll(None if seconds is None else seconds * 1000)}
    return [f for f in files if (f if isinstance(f, int) else f.fileno()) in found]
