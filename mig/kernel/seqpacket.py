"""Receives from a unix seqpacket socket without losing the last packets of a peer that has closed."""

from __future__ import annotations

from collections.abc import Callable


def skip_reset[T](receive: Callable[[], T]) -> T:
    """Call ``receive``, and again after ECONNRESET. A peer that closes with unread input causes that once, ahead of its queued packets."""
    try:
        return receive()
    except ConnectionResetError:
        return receive()
