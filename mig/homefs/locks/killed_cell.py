"""A guest whose cell is killed closes its files as any process does.  If it can be started again, that must free none of its locks, so its
keeper is asked before a close does."""

from __future__ import annotations

import contextlib
import queue
import time
from collections.abc import Callable

from mig import timeouts

AskDying = Callable[[Callable[[bool], None]], None]
"""Asks whether the guest's cell is being killed; what it is given is called with the answer, perhaps later and in another thread."""


def never_dying(then: Callable[[bool], None]) -> None:
    """Where there is no agent."""
    then(False)


def is_dying(ask: AskDying, matters: Callable[[], bool]) -> bool:
    """Blocking, as long as the answer ``matters``.  A keeper that is silent may itself wait for a request that lies behind this one."""
    answers: queue.SimpleQueue[bool] = queue.SimpleQueue()
    deadline = time.monotonic() + timeouts.DYING()
    if matters():
        ask(answers.put)
    while matters() and time.monotonic() < deadline:
        with contextlib.suppress(queue.Empty):
            return answers.get(timeout=0.001) and matters()
    return False
