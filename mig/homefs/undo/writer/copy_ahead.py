"""Old contents that are copied in the background, ahead of a guest that overwrites a file from one end to the other.

They count for nothing until a request is about to overwrite them, finds them not saved yet, and writes their record.  What is not saved the
guest has not changed, so the copy is right whenever it was made.  Where there is none the request copies them itself.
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


class Early:
    """The pieces at ``offsets`` of the file ``source``, which has this ``slot``, go to ``position`` of ``data``, and to the disk."""

    def __init__(self, slot: int, source: int, offsets: range, data: int, position: int) -> None:
        self.offsets = offsets
        self._copied: dict[int, r.Old] = {}
        self._done = threading.Event()
        fds: list[int] = []
        try:
            # anew: a duplicate would prolong the guest's locks, and take errors of the disk from others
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
        """The record of the one at ``start``, once that is on the disk; None if there is none that ends by ``end``."""
        if start not in self.offsets or start + self.offsets.step > end:
            return None
        self._done.wait()
        return self._copied.get(start)
