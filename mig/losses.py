"""Losses that put a guest's result in doubt, reported by code that has no connection to its user.

An agent or keeper serves one guest. It calls :func:`take`, and turns each message into a warning and exit status 74. A keeper
also calls :func:`take_warnings`, which leave the status as it is.
"""

from __future__ import annotations

import logging
from collections import deque

log = logging.getLogger(__name__)

RUN_AGAIN = "check its results, or run it again at home (mosrun -h)"
"""The remedy for a loss that nothing can repair."""

_pending: deque[str] = deque(maxlen=100)
_warnings: deque[str] = deque(maxlen=100)


def report(*messages: str) -> None:
    """Log the messages and keep them for :func:`take`. Callable from any thread.

    Each says what was lost, and in what state that has left the process.
    """
    for message in messages:
        log.error("%s", message)
        _pending.append(message)


def take(node: str = "this node") -> list[str]:
    """Return and forget the reported messages, each with the name of this ``node`` and the remedy."""
    return [f"on {node}, {_pending.popleft()}; {RUN_AGAIN}" for _ in range(len(_pending))]


def warn(message: str) -> None:
    """Like :func:`report`, for a loss that few programs would notice."""
    log.warning("%s", message)
    _warnings.append(message)


def take_warnings(node: str = "this node") -> list[str]:
    """Return and forget the messages of :func:`warn`, as :func:`take` does."""
    return [f"on {node}, {_warnings.popleft()}; {RUN_AGAIN}" for _ in range(len(_warnings))]
