"""The opens at home that wait for a host to invalidate a file, and what happens if it does not answer in time.

A host acknowledges the invalidation only after its *late writes*: those that its relay has answered (:mod:`.write_behind`), and dirty
pages.  So an open keeps waiting while such writes arrive.  If the host is silent, nobody can tell whether it has any.  The open then
proceeds, so that the log of a job on a dead host stays readable, and the user is told if a late write to that file follows.
"""

from __future__ import annotations

import logging
import os
import threading
import time
from collections.abc import Callable
from dataclasses import dataclass, field

from mig import timeouts
from mig.homefs import protocol as p
from mig.homefs.coherence.file_state import FileState
from mig.homefs.coherence.mappings import Listener
from mig.homefs.guest import Key

log = logging.getLogger(__name__)


@dataclass(slots=True, eq=False)
class BlockedOpen:
    """An open(2) at home of a file that the guest has open."""

    file: FileState
    path: str
    writes: bool
    began: float = field(default_factory=time.monotonic)


def is_late_write(flags: int, body: memoryview) -> bool:
    """Return whether no call of the guest waits for the WRITE with this ``body``, and these ``flags`` of the relay."""
    return bool(flags & p.IS_ANSWERED or p.READ_IN.unpack_from(body)[3] & p.WRITE_CACHE)


class BlockedOpens:
    """The opens whose invalidations are unacknowledged.  Thread-safe, and shared by all mounts.

    ``check_mapping`` gets the inode and path of a file whose mappings a silent host has not invalidated.
    """

    def __init__(self, listener: Listener, check_mapping: Callable[[Key, str], None]) -> None:
        self._listener, self._check_mapping = listener, check_mapping
        self._is_released: dict[BlockedOpen, bool] = {}
        self._writing = 0  # late writes that are being executed
        self._progress_at = float("-inf")  # monotonic
        self._lock = threading.Lock()

    def add(self, blocked: BlockedOpen) -> None:
        """Record an open before its invalidation is sent."""
        with self._lock:
            self._is_released[blocked] = False

    def remove(self, blocked: BlockedOpen) -> None:
        """Forget an open, because all hosts have acknowledged its invalidation or are gone."""
        with self._lock:
            self._is_released.pop(blocked, None)

    def time_out(self, blocked: BlockedOpen) -> bool:
        """Return whether an open that has waited for a timeout must now proceed without the acknowledgement."""
        now = time.monotonic()
        with self._lock:
            is_arriving = self._writing or now - self._progress_at < timeouts.DROPPED()
            if blocked not in self._is_released or (is_arriving and blocked.file.writers and now - blocked.began < timeouts.LATE_WRITES()):
                return False
            self._is_released[blocked] = True
        log.warning("a program at home opened a file although the guest's host did not answer: the guest may read stale data")
        if blocked.writes or blocked.file.mappers:
            self._check_mapping(blocked.file.key, blocked.path)
        return True

    def receives(self, start: memoryview) -> None:
        """Record that more of the incomplete request ``start`` has arrived.  On a slow link one write outlasts the timeout."""
        if self._is_released and len(start) >= p.IN_HEADER.size + p.READ_IN.size:
            _, op, *_, flags = p.IN_HEADER.unpack_from(start)
            if op == p.WRITE and is_late_write(flags, start[p.IN_HEADER.size :]):
                self._progress_at = time.monotonic()

    def begin_write(self) -> None:
        """Record that a late write is being executed, until :meth:`end_write`."""
        with self._lock:
            self._writing += 1

    def end_write(self, key: Key, flags: int) -> None:
        """Report the opens that have overtaken a late write to the file ``key``, by a descriptor with these ``flags``."""
        with self._lock:
            self._writing, self._progress_at = self._writing - 1, time.monotonic()
            if not self._is_released:
                return
            early = [blocked for blocked, is_released in self._is_released.items() if is_released and blocked.file.key == key]
            for blocked in early:
                del self._is_released[blocked]
        if early:
            overwrites = not flags & os.O_APPEND and any(blocked.writes for blocked in early)
            what = f"a program at home opened {early[0].path} before its writes had arrived from its host"
            harm = "they may have overwritten that program's; check the file" if overwrites else "that program may have missed them"
            self._listener.warn(f"{what}, so {harm}", unreliable=overwrites)
