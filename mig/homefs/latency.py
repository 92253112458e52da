"""Hide a file server's latency in a pass over many of a guest's files, for which the guest waits."""

from __future__ import annotations

import contextlib
import threading
import time
from collections import deque
from collections.abc import Callable, Iterable

_THREADS = 16
_BATCH = 8
_BLOCKED_S = 0.01
"""Seconds for which the calls may block before they get threads.  On a local disk they do not block."""


def where[T](test: Callable[[T], bool], items: Iterable[T]) -> list[T]:
    """Return the ``items`` that pass ``test``, like :func:`apply`."""
    return [item for item, has_passed in apply(test, items) if has_passed]


def apply[T, R](call: Callable[[T], R], items: Iterable[T]) -> list[tuple[T, R]]:
    """Return each item with its result of the thread-safe ``call``, in their order.  Raises like the first that fails.

    All calls run with the credentials of the calling thread, which new threads inherit.
    """
    todo, results, blocked_s = deque(enumerate(items)), dict[int, tuple[T, R]](), 0.0
    errors: list[Exception] = []

    def work(most: int) -> None:
        for _ in range(most):
            try:
                n, item = todo.popleft()
            except IndexError:
                return
            try:
                results[n] = item, call(item)
            except Exception as e:
                errors.append(e)
                todo.clear()

    while todo and blocked_s < _BLOCKED_S:
        idle = time.monotonic() - time.thread_time()
        work(_BATCH)
        blocked_s += time.monotonic() - time.thread_time() - idle
    threads = []
    with contextlib.suppress(RuntimeError):  # no more threads can be started
        for _ in range(min(_THREADS, len(todo)) - 1):
            (thread := threading.Thread(target=work, args=(len(todo),), name="file pass")).start()
            threads.append(thread)
    work(len(todo))
    for thread in threads:
        thread.join()
    if errors:
        raise errors[0]
    return [results[n] for n in range(len(results))]
