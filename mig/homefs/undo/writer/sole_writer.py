"""Prove that only the guest has written a file, so that a later mtime comes from a mere ``touch``.

The checksum cannot, because it covers only the blocks that the guest has written.  The proof is not stored: it holds only for as long as
this process has watched the file without a gap.
"""

from __future__ import annotations

import contextlib
import threading

from mig.homefs.undo.records import Key
from mig.kernel import handles, syscalls
from mig.kernel.fanotify import FAN_Q_OVERFLOW, ChangeWatcher
from mig.kernel.inotify import IN_MODIFY


class SoleWriter:
    """The proof for the files of one generation.  Thread-safe.

    Its fanotify group reports by file handle, because other groups miss a truncation.  Nobody reads it before a rollback: the kernel
    merges the events of the guest's writes to a file into one.
    """

    def __init__(self) -> None:
        self._changes: ChangeWatcher | None = None
        self._handles: dict[Key, bytes] = {}
        self._excluded: set[Key] = set()
        self._lock = threading.Lock()

    def watch(self, key: Key, fd: int) -> None:
        """Watch a file that the guest has not changed yet, and that nobody else has open for writing."""
        with self._lock, contextlib.suppress(OSError), syscalls.as_root():  # else there is no proof, and a touch counts as a write
            self._changes = self._changes or ChangeWatcher()
            self._changes.add(f"/proc/self/fd/{fd}", IN_MODIFY, is_directory=False)
            self._handles[key] = handles.of(fd, to_compare=True)

    def exclude(self, key: Key) -> None:
        """Note that another process may write the file without an event: through a mapping, or by AIO.  Takes no lock."""
        self._excluded.add(key)

    def proven(self) -> set[Key]:
        """Return the files that no other process has written."""
        with self._lock:
            changes = [c for c in (self._changes.read() if self._changes else ()) if not c.is_own or c.mask & FAN_Q_OVERFLOW]
            written = {change.file for change in changes}
            is_unknown = not written.issubset(self._handles.values())
            self._excluded.update(key for key, handle in self._handles.items() if is_unknown or handle in written)
            return self._handles.keys() - self._excluded.copy()

    def forget(self) -> None:
        """Stop watching all files."""
        with self._lock:
            self._handles, self._excluded = {}, set()
            if self._changes is not None:
                self._changes.clear()
                list(self._changes.read())

    def close(self) -> None:
        """Release the group.  Idempotent."""
        with self._lock:
            changes, self._changes, self._handles = self._changes, None, {}
        if changes is not None:
            changes.close()
