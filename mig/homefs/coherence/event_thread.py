"""The thread that receives fanotify events, lease breaks and inotify events for :mod:`.contents`.

Programs at home wait in open(2) for it, so it must outlast any error.
"""

from __future__ import annotations

import logging
import os
import select
import threading
import time
from collections.abc import Callable
from functools import partial

from mig import timeouts
from mig.homefs.coherence.dir_watch import MOUNT_TABLE, DirectoryWatcher
from mig.homefs.threads import Once
from mig.kernel import openers

log = logging.getLogger(__name__)

BETWEEN_S = 0.005
"""Minimum seconds between background reads of change events.  Each write of the guest causes one, mostly for the same file."""
MAX_BACKOFF_S = 0.03
"""The most seconds to which that grows while the events are irrelevant.  Requests and input still process them at once.

A compiler at home causes such events in every file server: it opens headers, and writes to /tmp.
"""
REQUEST_S = 0.002
"""Seconds after a request for which change events are left to the next one.  They are likely its own, which it has yet to record."""
_RETRY_S = 0.1


class EventThread:
    """The running thread.  ``on_event`` also gets the callback that ends its event, and lets a blocked open proceed.

    ``on_lease_break`` gets the result of ``openers.broken``, and ``warn`` a user's warning.
    """

    def __init__(
        self, events: openers.Openers | None, changes: DirectoryWatcher, on_event: Callable[[openers.Openers, openers.Event, Once], None],
        on_lease_break: Callable[[list[int], bool], None], warn: Callable[[str], None],
    ) -> None:  # fmt: skip
        self._events, self._changes, self._warn = events, changes, warn
        self._on_event, self._on_lease_break = on_event, on_lease_break
        self._waiting: list[tuple[float, Once, Callable[[], bool]]] = []  # opens at home, with monotonic deadlines
        self._end = os.eventfd(0, os.EFD_CLOEXEC | os.EFD_NONBLOCK)
        self._signals, self._mount_table = openers.signals(), os.open(MOUNT_TABLE, os.O_RDONLY | os.O_CLOEXEC)
        self._poll = select.poll()
        for fd in (self._end, self._signals, events.fd if events else -1, changes.fd):
            if fd >= 0:
                self._poll.register(fd, select.POLLIN)
        self._poll.register(self._mount_table, select.POLLPRI)
        self._deaf_until, self._backoff_s = 0.0, BETWEEN_S  # to changes
        self._thread = threading.Thread(target=self._run, name="sharing", daemon=True)
        self._thread.start()

    def limit(self, go_on: Once, time_out: Callable[[], bool] = lambda: True) -> None:
        """Have ``go_on`` unblock an open after a timeout, unless ``time_out`` then returns False to restart it.  Only for this thread."""
        self._waiting.append((time.monotonic() + timeouts.DROPPED(), go_on, time_out))

    def stop(self) -> None:
        """End the thread, and unblock all opens."""
        os.eventfd_write(self._end, 1)
        self._thread.join(timeouts.DROPPED())

    def _run(self) -> None:
        while self._end not in (ready := self._wait()):
            try:
                self._handle(ready)
            except Exception as error:
                self._report(error)
                time.sleep(_RETRY_S)
        for _, go_on, _ in self._waiting:
            go_on()
        os.close(self._signals)
        os.close(self._mount_table)
        if self._events is not None:
            self._events.close()

    def _wait(self) -> set[int]:
        self._waiting = [entry for entry in self._waiting if not entry[1].made]
        if self._deaf_until and self._deaf_until <= time.monotonic():
            self._deaf_until = 0.0
            self._poll.register(self._changes.fd, select.POLLIN)
        next_up = [until for until, *_ in self._waiting[:1]] + [self._deaf_until] * bool(self._deaf_until)
        try:
            return {fd for fd, _ in self._poll.poll(max(0.0, min(next_up) - time.monotonic()) * 1000 if next_up else None)}
        except OSError as e:  # ENOMEM, or EINVAL under a tiny RLIMIT_NOFILE; the events stay queued
            log.debug("cannot wait for events: %s", e)
            time.sleep(_RETRY_S)
            return set()

    def _handle(self, ready: set[int]) -> None:
        if self._events is not None and self._events.fd in ready:
            for e in self._events.read_or_skip():
                done = Once(partial(self._events.allow if e.asks else os.close, e.fd))
                try:
                    self._on_event(self._events, e, done)
                except Exception as error:
                    self._report(error)
                    done()
        if self._changes.fd in ready:
            if time.monotonic() - self._changes.checked_at > REQUEST_S:
                self._changes.catch_up()
            self._poll.unregister(self._changes.fd)
            self._backoff_s = min(MAX_BACKOFF_S, 2 * self._backoff_s) if self._changes.was_irrelevant else BETWEEN_S
            self._deaf_until = time.monotonic() + self._backoff_s
        if self._mount_table in ready:
            self._changes.catch_up()
        if self._signals in ready:
            self._on_lease_break(*openers.broken(self._signals))
        while self._waiting and self._waiting[0][0] <= time.monotonic():
            _, go_on, time_out = self._waiting.pop(0)
            proceeds = True
            try:
                proceeds = go_on.made or time_out()
            finally:
                go_on() if proceeds else self.limit(go_on, time_out)

    def _report(self, error: Exception) -> None:
        log.error("an event about the guest's files was not handled", exc_info=error)
        why = error.strerror if isinstance(error, OSError) else type(error).__name__
        what = f"home has failed to track another program's use of its files ({why}), so either may have read old contents"
        self._warn(f"{what}; check the results of both")
