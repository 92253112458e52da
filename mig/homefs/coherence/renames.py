"""Correct the host's dentries that no notification can, before the guest learns of the change at home.

``..`` and getcwd(2) follow the dentries without a request, and only a lookup of the new name moves one. The keeper makes that lookup.
Before Linux 6.2 a dentry cannot even be expired, so one whose name has got another file type must time out. Meanwhile the guest's input
waits, and so do the replies that can.
"""

from __future__ import annotations

import queue
import threading
import time
from collections.abc import Callable, Collection

from mig import timeouts
from mig.homefs import threads
from mig.homefs.callers import RENAMED, AskCaller
from mig.homefs.coherence.invalidate import Invalidator, renamed
from mig.homefs.request import InOrder
from mig.homefs.threads import Once


class RenamedDirectories:
    """The keeper's pending lookups on one mount. Thread-safe.

    ``in_order`` runs a callback when the host has processed all invalidations so far, and so no longer takes a new name for missing.
    ``warn`` tells the guest's user.
    """

    def __init__(self, ask: AskCaller, in_order: InOrder, invalidator: Invalidator, warn: Callable[[str], None]) -> None:
        self._ask, self._in_order, self._invalidator, self._warn = ask, in_order, invalidator, warn
        self._lock = threading.Lock()
        self._paths: list[str] = []  # until they have been looked up
        self._old_paths: list[str] = []  # of the same directories
        self._locking: dict[Once, int] = {}  # waiting replies, each with the directory whose lock its request holds
        self._waiting: list[Callable[[], None]] = []
        self._until = 0.0
        self.are_pending = False

    def add(self, path: str = "", old: str = "", *, until: float = 0.0) -> None:
        """Have the keeper look up ``path``, which was ``old``, or wait for a dentry that times out at the monotonic time ``until``."""
        with self._lock:
            self._paths += [path] * bool(path)
            self._old_paths += [old] * bool(path)
            self._until = max(self._until, until)
            is_first, self.are_pending = not self.are_pending, True
        if is_first:
            threads.start("renames", self._run)

    def after(self, then: Callable[[], None]) -> None:
        """Call ``then``, now or in another thread, when the lookups so far are done or have timed out."""
        with self._lock:
            if self.are_pending:
                return self._waiting.append(then)
        then()

    def after_if_unrelated(self, node: int, directory: str, then: Callable[[], None]) -> None:
        """Like :meth:`after`, for a reply under the lock of ``node``, whose path is ``directory``.

        It does not wait if a lookup, or an invalidation before that, may need this lock. The wait is bounded, because they may also need
        one whose holder waits for this one.
        """
        prefix, once = f"{directory.rstrip('/')}/", Once(then)
        with self._lock:
            if may_wait := self._paths and not any(path.startswith(prefix) for path in self._paths + self._old_paths):
                self._locking[once] = node
        if not may_wait:
            return then()
        cancel = threads.start("renames", once, after_s=timeouts.NOTICED())

        def done() -> None:
            cancel()
            with self._lock:
                del self._locking[once]
            once()

        self.after(done)
        if node in self._invalidator.pending_nodes(entries_only=True):
            once()

    def unlock(self, directories: Collection[int]) -> None:
        """Send the replies that wait under the locks of ``directories``, in which entries are being invalidated."""
        with self._lock:
            answers = [once for once, node in self._locking.items() if node in directories]
        for answer in answers:
            answer()

    def passes_through(self, directory: str) -> bool:
        """Return whether a pending lookup may need a reply about the path ``directory``."""
        with self._lock:
            return any(f"{path}/".startswith(f"{directory.rstrip('/')}/") for path in self._paths)

    def send_ahead(self) -> None:
        """Send the paths with the invalidations, for a keeper whose queries are queued behind a signal. Blocks while dentries time out."""
        with self._lock:
            paths, until = self._paths[:], self._until
        self._invalidator.notify(map(renamed, paths))
        time.sleep(max(0.0, until - time.monotonic()))

    def _run(self) -> None:
        while True:
            with self._lock:
                paths, until, waiting, self._waiting = self._paths[:], self._until, self._waiting, []
                if not paths and not waiting and until <= time.monotonic():
                    self.are_pending = False
                    return
            if paths:
                self._look_up(paths)
            with self._lock:
                del self._paths[: len(paths)], self._old_paths[: len(paths)]
            time.sleep(max(0.0, until - time.monotonic()))
            for then in waiting:
                then()

    def _look_up(self, paths: list[str]) -> None:
        answers: queue.SimpleQueue[bool] = queue.SimpleQueue()
        deadline = time.monotonic() + timeouts.DROPPED()

        def ask() -> None:
            for path in paths:
                self._ask(RENAMED, 0, 0, answers.put, path)

        self._in_order(ask)
        try:
            for _ in paths:
                answers.get(timeout=max(0.0, deadline - time.monotonic()))
        except queue.Empty:  # the host is unreachable, or the lookup needs a reply that is held back
            if self._invalidator.is_connected:
                what = f"a directory was renamed to {paths[0]} while its host did not answer"
                self._warn(f"{what}; if it worked in there, `..` and getcwd may have led to the old place; check its results")
