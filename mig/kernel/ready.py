"""Waiting for descriptors without a loop.  select(2) takes none above 1023, and a helper of a server has one for each connection."""

from __future__ import annotations

import select
import socket
from typing import TypeVar

F = TypeVar("F", bound=int | socket.socket)


def readable(*files: F, seconds: float | None = None) -> list[F]:
    """Those that can be read or have ended, as soon as there is one; none after so many seconds."""
    poll = select.poll()
    for f in files:
        poll.register(f, select.POLLIN)
    found = {fd for fd, _ in poll.poll(None if seconds is None else seconds * 1000)}
    return [f for f in files if (f if isinstance(f, int) else f.fileno()) in found]
