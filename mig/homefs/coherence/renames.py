"""Move the host's dentry of a directory that home has renamed, before the guest can learn of that.

``..`` and getcwd(2) follow the dentries without a request, and no notification moves one. Only a lookup of the new name does, which the
keeper makes. Meanwhile the guest's input waits, and so do the replies that can.
"""

from __future__ import annotations

import contextlib
import queue
import threading
import time
from collections.abc import Callable

from mig import timeouts
from mig.homefs import threads
from mig.homefs.callers import RENAMED, AskCaller


class RenamedDirectories:
    """The keeper's pending lookups on one mount. Thread-safe.

    ``in_order`` runs a callback when the host has processed all invalidations so far, and so no longer takes a new name for missing.
    """

    def __init__(self, ask: AskCaller, in_order: Callable[[Callable[[], None]], None]) -> None:
        self._ask, self._in_order = ask, in_order
        self._lock = threading.Lock()
        self._paths: list[str] = []
        self._waiting: list[Callable[[], None]] = []
        self.are_pending = False

    def add(self, path: str) -> None:
        """Have the keeper look up ``path``."""
        with self._lock:
            self._paths.append(path)
            is_first, self.are_pending = not self.are_pending, True
        if is_first:
            threads.start("renames", self._run)

    def after(self, then: Callable[[], None]) -> None:
        """Call ``then``, now or in another thread, when the lookups so far are done or have timed out."""
        with self._lock:
            if self.are_pending:
                return self._waiting.append(then)
        then()

    def _run(self) -> None:
        while True:
            with self._lock:
                paths, waiting, self._paths, self._waiting = self._paths, self._waiting, [], []
                if not paths and not waiting:
                    self.are_pending = False
                    return
            if paths:
                self._look_up(paths)
            for then in waiting:
                then()

    def _look_up(self, paths: list[str]) -> None:
        answers: queue.SimpleQueue[bool] = queue.SimpleQueue()
        deadline = time.monotonic() + timeouts.DROPPED()

        def ask() -> None:
            for path in paths:
                self._ask(RENAMED, 0, 0, answers.put, path)

        self._in_order(ask)
        with contextlib.suppress(queue.Empty):  # the host is unreachable, or the lookup needs a reply that is held back
            for _ in paths:
                answers.get(timeout=max(0.0, deadline - time.monotonic()))
