"""The wait for the record locks that a guest's frozen original at home has yet to release."""

from __future__ import annotations

import threading
from collections import deque
from collections.abc import Iterable

from mig.homefs.locks import handover
from mig.homefs.locks.wait import Waiter
from mig.kernel.filelocks import Lock, in_turn


class Promise(Waiter):
    """A thread that acquires ``locks`` for ``owner``, in the order in which :mod:`mig.deputy.release_locks` releases them."""

    def __init__(self, owner: handover.KernelOwner, locks: Iterable[Lock]) -> None:
        self._owner, close = handover.duplicate(owner)
        self._steps = deque(step for lock in locks for step in in_turn(lock))
        self._changing = threading.Lock()
        super().__init__(self._take, lambda _: close())

    def append(self, lock: Lock) -> bool:
        """Add a lock that lies behind all the others.  Returns False if the wait has ended."""
        with self._changing:
            if is_waiting := bool(self._steps) and not self._done.is_set():
                self._steps += in_turn(lock)
            return is_waiting

    def _take(self) -> None:
        while self._steps:
            handover.take(self._owner, *self._steps[0], wait=True)
            with self._changing:
                self._steps.popleft()
