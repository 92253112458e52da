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


def describe_freed_locks(cause: str) -> str:
    """Return the warning for a guest whose locks were not held until it resumed."""
    return f"{cause}, so its file locks were free for a time; check the files that they protect"


def never_dying(then: Callable[[bool], None]) -> None:
    """Answer that the cell is not being killed, for a server without a home agent."""
    then(False)


def is_dying(ask: AskDying, matters: Callable[[], bool], unconfirmed: set[object]) -> bool:
    """Ask whether the cell is being killed, and wait while the answer ``matters``.

    Returns False on timeout, because a silent keeper may be waiting for a request that is queued behind this one.  The close then stays
    in ``unconfirmed`` until the keeper says that it was the guest's own, so that a restart can warn of the freed lock.
    """
    answers: queue.SimpleQueue[bool] = queue.SimpleQueue()
    deadline = time.monotonic() + timeouts.DYING()

    def answered(dies: bool) -> None:
        if not dies:
            unconfirmed.discard(answers)
        answers.put(dies)

    if matters():
        unconfirmed.add(answers)
        ask(answered)
    dies = None
    while dies is None and matters():
        if time.monotonic() > deadline:
            return False
        with contextlib.suppress(queue.Empty):
            dies = answers.get(timeout=0.001)
    unconfirmed.discard(answers)
    return bool(dies) and matters()
