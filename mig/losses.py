"""Losses that put a guest's result in doubt, reported by code that has no connection to its user.

An agent or keeper serves one guest. It calls :func:`take`, and turns each message into a warning and exit status 74.
"""

from __future__ import annotations

import logging
from collections import deque

log = logging.getLogger(__name__)

_pending: deque[str] = deque(maxlen=100)


def report(*messages: str) -> None:
    """Log the messages and keep them for :func:`take`. Callable from any thread."""
    for message in messages:
        log.error("%s", message)
        _pending.append(message)


def take() -> list[str]:
    """Return and forget the reported messages."""
    return [_pending.popleft() for _ in range(len(_pending))]
