"""Threads that a request needs. If home is out of threads, the request waits: programs take a failed ``opendir`` for an empty directory."""

from __future__ import annotations

import itertools
import logging
import threading
import time
from collections.abc import Callable

log = logging.getLogger(__name__)

RETRY_S = 0.1


def start(name: str, work: Callable[..., object], *args: object, after_s: float = 0.0) -> Callable[[], None]:
    """Call ``work`` after ``after_s`` in a daemon thread with the caller's credentials. Return a function that cancels the call."""
    for attempt in itertools.count():
        timer = threading.Timer(after_s, work, args)
        timer.name, timer.daemon = name, True
        try:
            timer.start()
            break
        except RuntimeError as e:
            if not attempt:
                log.warning("the guest's files wait until this node can start a thread: %s", e)
            time.sleep(RETRY_S)
    return timer.cancel


class Once:
    """A callback that runs at most once, whichever thread calls it first. That caller may give another one to run ``instead``."""

    def __init__(self, call: Callable[[], None]) -> None:
        self._call, self._lock = call, threading.Lock()
        self.made = False

    def __call__(self, instead: Callable[[], None] | None = None) -> None:
        with self._lock:
            made, self.made = self.made, True
        if not made:
            (instead or self._call)()
