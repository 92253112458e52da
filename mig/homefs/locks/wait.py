"""Waiting for a lock in a thread of its own.

The wait must end when the host interrupts it (a signal for the guest, or the freezer): the host's kernel waits for our answer,
uninterruptibly.  So the wait is a system call that a signal breaks off.
"""

from __future__ import annotations

import errno
import signal
import threading
from collections.abc import Callable

from mig.homefs import threads
from mig.kernel import syscalls as sc

WAKE = signal.SIGUSR1


def allow_interrupts() -> None:
    """Let :data:`WAKE` interrupt blocking system calls.  Call once in the main thread, before any lock request."""
    signal.signal(WAKE, lambda *_: None)


class Waiter:
    """An interruptible blocking system call in its own thread."""

    def __init__(self, call: Callable[[], object], answer: Callable[[int], None]) -> None:
        """``answer`` gets 0 or an errno, once, in the waiting thread.  ``call`` is made again when it raises ``InterruptedError``."""
        self._call, self._answer = call, answer
        self._cancelled = False
        self._done = threading.Event()
        self._thread_id = 0

    def start(self) -> None:
        threads.start("lock-wait", self._run)

    def cancel(self) -> None:
        """Interrupt the call, so that it answers EINTR unless it already has the lock, and wait until it has returned."""
        self._cancelled = True
        while not self._done.wait(0.002):  # a signal that comes just before the system call begins is lost: send another
            if self._thread_id:
                sc.signal_thread(self._thread_id, WAKE)

    def _run(self) -> None:
        error, self._thread_id = errno.EINTR, threading.get_native_id()
        try:
            while not self._cancelled:
                try:
                    self._call()
                    error = 0
                    break
                except InterruptedError:
                    continue
                except OSError as e:
                    error = e.errno or errno.EIO
                    break
        finally:
            self._done.set()
            self._answer(error)
