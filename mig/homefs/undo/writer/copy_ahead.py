"""Copy old contents in the background, ahead of a guest that overwrites a file sequentially.

A copy becomes part of the log only when a request is about to overwrite that range, finds it unsaved, and writes its record.  The guest
has not changed an unsaved range, so the copy is valid whenever it was made.  Without a copy, the request makes one itself.
"""

from __future__ import annotations

import logging
import os
import threading

import xxhash

from mig.homefs.undo import files
from mig.homefs.undo import records as r
from mig.kernel import syscalls
from mig.kernel.fullio import pread_all, pwrite_all

log = logging.getLogger(__name__)


class CopyAhead:
    """A background copy of the chunks at ``offsets`` of the file ``source``, logged in ``slot``, to ``position`` in ``data``, synced to
    disk.
    """

    def __init__(self, slot: int, source: int, offsets: range, data: int, position: int) -> None:
        self.offsets = offsets
        self._copied: dict[int, r.Old] = {}
        self._done = threading.Event()
        fds: list[int] = []
        try:
            # reopen: a duplicate would prolong the guest's locks, and consume I/O errors meant for others
            fds.append(files.reopen(source))
            with syscalls.as_root():
                fds.append(os.open(f"/proc/self/fd/{data}", os.O_WRONLY | os.O_CLOEXEC))
            threading.Thread(target=self._copy, args=(slot, *fds, position), name="early", daemon=True).start()
        except (OSError, RuntimeError) as e:
            log.info("old contents are not copied ahead: %s", e)
            self._end(*fds)

    def _copy(self, slot: int, source: int, data: int, position: int) -> None:
        try:
            size, copied = self.offsets.step, {}
            for at in self.offsets:
                if len(buffer := pread_all(source, size, at)) < size:
                    break
                pwrite_all(data, buffer, position)
                copied[at] = r.Old(slot, at, size, position, xxhash.xxh3_64_intdigest(buffer))
                position += size
            os.fdatasync(data)
            self._copied = copied
        except OSError as e:
            log.info("old contents are not copied ahead: %s", e)
        finally:
            self._end(source, data)

    def _end(self, *fds: int) -> None:
        self._done.set()
        for fd in fds:
            os.close(fd)

    def piece(self, start: int, end: int) -> r.Old | None:
        """Wait for the copy and return the record of the chunk at ``start``; None if there is none that ends by ``end``."""
        if start not in self.offsets or start + self.offsets.step > end:
            return None
        self._done.wait()
        return self._copied.get(start)
