"""The connections that a helper opens before it stands by, so that its next guest does not wait for their handshakes.

A spare has carried no data. Both ends check the peer's certificate only when it is used. See :func:`mig.trust.links.connect_ahead`.
"""

from __future__ import annotations

import os
import socket
import time
from typing import NamedTuple

MOST = 4
"""Maximum number of spares of one helper."""
_FRESH_S = 20.0
"""Seconds for which a spare to omdiscd is used. omdiscd closes it after 30 s, and a request must not cross that."""


class Server(NamedTuple):
    """Where a spare leads. A ``lasting`` one is resumable, and leads to an agent."""

    node: int | None
    addr: str
    port: int
    lasting: bool


_spares: list[tuple[Server, float, socket.socket]] = []


def add(server: Server, plain: socket.socket) -> None:
    """Take ownership of our end of a connection whose handshake has begun."""
    _spares.append((server, time.monotonic(), plain))


def take(server: Server) -> socket.socket | None:
    """Hand a spare to ``server`` over to the caller, or return None."""
    for spare in _spares:
        to, since, plain = spare
        if to == server and (server.lasting or time.monotonic() < since + _FRESH_S):
            _spares.remove(spare)
            return plain
    return None


def descriptors() -> set[int]:
    """Return the descriptors of all spares."""
    return {plain.fileno() for _, _, plain in _spares}


def close() -> None:
    """Close the spares that were not used."""
    while _spares:
        _spares.pop()[2].close()


def _forget() -> None:
    """Forget the parent's spares in a forked child, which closes their descriptors by number."""
    while _spares:
        _spares.pop()[2].detach()


os.register_at_fork(after_in_child=_forget)
