"""Refuse to execute a program that a process at home has open for writing, as Linux does with ETXTBSY.

The host's kernel knows only the guest's own writers. Home learns of another guest's last close(2) after that call has returned, so a
writer gets some time to go away. A network file system has no leases to rule out a writer, so /proc is scanned once for each version
of a program.
"""

from __future__ import annotations

import errno
import time
from collections.abc import Callable

from mig import timeouts
from mig.homefs.coherence.contents import SETTLE_S, SharingTracker
from mig.homefs.guest import Key
from mig.homefs.request import Deferred


def after_writers(
    sharing: SharingTracker, key: Key, opened: bytes, *, invalidate: Callable[[Callable[[], None]], object], release: Callable[[], None]
) -> Deferred:
    """Defer the reply ``opened`` until the file ``key`` has no writer and ``invalidate`` is done, or else ``release`` it and fail."""
    deadline, is_busy = time.monotonic() + timeouts.LAST_CLOSE(), False

    def begin(answer: Callable[[], None]) -> None:
        def found(pid: int) -> None:  # the scan ignores what the guest's own helpers and originals still have open
            nonlocal is_busy
            if not (is_busy := bool(pid) and sharing.may_have_writer(key)):
                invalidate(answer)
            elif time.monotonic() < deadline:
                sharing.find_writer(key, found, SETTLE_S)
            else:
                answer()

        sharing.find_writer(key, found, 0.0)

    def reply() -> bytes:
        if is_busy:
            release()
            raise OSError(errno.ETXTBSY, "a process at home has the program open for writing")
        return opened

    return Deferred(begin, reply)
