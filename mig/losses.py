"""Losses that put a guest's result in doubt, reported by code that has no connection to its user.

An agent or keeper serves one guest. It calls :func:`take`, and turns each message into a warning and exit status 74. Those of
:func:`take_warnings` leave the status as it is.
"""

from __future__ import annotations

import logging
from collections import deque

from mig.os_errors import explain_exception, shortage

log = logging.getLogger(__name__)

RUN_AGAIN = "check its results, or run it again at home (mosrun -h)"
"""The remedy for a loss that nothing can repair."""

_pending: deque[str] = deque(maxlen=100)
_warnings: deque[str] = deque(maxlen=100)
_has_unhandled = False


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


def warn_of_shortage(message: str, error: OSError) -> None:
    """Log ``message``, and warn of it if ``error`` is a lack of resources. Other errors are only logged."""
    (warn if shortage(error) else log.warning)(f"{message} ({error.strerror or error})")


def warn_unhandled(error: BaseException) -> None:
    """Warn of this process's first unhandled error, which may have ended a check or dropped a signal.

    The end of a connection does not count, because its reader reports that.
    """
    global _has_unhandled
    if not (_has_unhandled or isinstance(error, (ConnectionError, EOFError))):
        _has_unhandled = True
        why = explain_exception(error).message
        _warnings.append(f"a helper has had an error ({why}), and may have missed a signal, a port or a cause of wrong results")


def has_unhandled() -> bool:
    """Return whether :func:`warn_unhandled` has warned."""
    return _has_unhandled


def take_warnings(node: str = "this node") -> list[str]:
    """Return and forget the messages of :func:`warn`, as :func:`take` does."""
    return [f"on {node}, {_warnings.popleft()}; {RUN_AGAIN}" for _ in range(len(_warnings))]
