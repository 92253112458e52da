"""Tell a guest's own close(2) from the closes caused by killing its cell.

A guest that can be restarted must keep its locks when it is killed, so the keeper is asked before a close releases one.
"""

from __future__ import annotations

import contextlib
import queue
import time
from collections.abc import Callable

from mig import timeouts

AskDying = Callable[[Callable[[bool], None]], None]
"""A function that asks whether the guest's cell is being killed.  Its callback gets the answer, perhaps later and in another thread."""


def never_dying(then: Callable[[bool], None]) -> None:
    """Answer that the cell is not being killed, for a server without a home agent."""
    then(False)


def is_dying(ask: AskDying, matters: Callable[[], bool]) -> bool:
    """Ask whether the cell is being killed, and wait while the answer ``matters``.

    Returns False on timeout, because a silent keeper may be waiting for a request that is queued behind this one.
    """
    answers: queue.SimpleQueue[bool] = queue.SimpleQueue()
    deadline = time.monotonic() + timeouts.DYING()
    if matters():
        ask(answers.put)
    while matters() and time.monotonic() < deadline:
        with contextlib.suppress(queue.Empty):
            return answers.get(timeout=0.001) and matters()
    return False
