"""flock(2) locks of one mount: each belongs to an open file of the guest, which is an open file description at home as well."""

from __future__ import annotations

import os
from collections.abc import Callable

from mig.homefs.handles import HandleTable
from mig.homefs.locks import handover
from mig.homefs.locks.handover import GuestLocks, Holder
from mig.homefs.locks.ranges import WHOLE
from mig.kernel import syscalls as sc


class Flocks:
    """The flock(2) locks of one mount, by file handle.  The caller must hold ``GuestLocks.lock``."""

    def __init__(self, handles: HandleTable, guest: GuestLocks) -> None:
        self._handles, self._guest = handles, guest
        self.holders: dict[int, Holder] = {}

    def set(self, fh: int, pid: int, kind: int) -> None:
        """Take, change or drop a lock; raises ``BlockingIOError`` when another has it."""
        if fh not in self.holders and kind == sc.F_UNLCK and self._handles.file(fh).inherited < 0:
            return
        lock = (kind, *WHOLE)
        h = self._holder(fh, pid)
        if h.fd < 0:
            self._guest.inherit(lock, h)
        if h.fd < 0:
            h.fd = self._handles.file(fh).for_flock()
        try:
            handover.take(h.fd, *lock, flock=True)
        except BlockingIOError:
            h.held = []  # the kernel drops the old lock before it checks a conversion for conflicts
            self.release(fh)
            raise
        if kind == sc.F_UNLCK:
            h.shared = False  # saves the search for other holders
            self.release(fh)
        else:
            h.held = [lock]

    def waiting(self, fh: int, pid: int, kind: int) -> tuple[Callable[[], None], Callable[[], None]]:
        """Prepare to wait after :meth:`set` met a conflict.  Returns the blocking call and its cleanup function."""
        fd, lock = self._handles.file(fh).for_flock(), (kind, *WHOLE)

        def wait() -> None:
            handover.take(fd, *lock, flock=True, wait=True)
            with self._guest.lock:
                h = self._holder(fh, pid)
                h.held = [lock]
                if h.fd < 0:
                    h.fd = os.dup(fd)

        return wait, lambda: os.close(fd)

    def release(self, fh: int) -> None:
        """Release the lock of the file handle ``fh``, on unlock or last close."""
        if (h := self.holders.pop(fh, None)) is not None:
            h.release(self._guest)

    def drop(self) -> None:
        """Release all locks."""
        for fh in list(self.holders):
            self.release(fh)

    def forget(self) -> None:
        """Forget all locks without unlocking them: the guest's next mount inherits them."""
        for h in self.holders.values():
            os.close(h.fd)
        self.holders.clear()

    def _holder(self, fh: int, pid: int) -> Holder:
        h = self.holders.get(fh)
        if h is None:
            h = self.holders[fh] = Holder((f := self._handles.file(fh)).key, pid, flock=True, shared=f.inherited >= 0)
        h.pid = pid
        return h
