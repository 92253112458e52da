"""Dirty pages of the guest's mappings that could not be written at home (a full disk, a quota).

At home the guest would have got SIGBUS when it dirtied such a page.  On a host the error comes later, at write-back.  The host's kernel
reports it to the next msync, fsync or close there, and forgets it when the guest moves; many programs call none of these.  So home keeps
the error: for the next fsync or close on any host, and for the home agent, which does not let the guest end with status 0.

On a network file system, ordinary writes fail that late too.
"""

from __future__ import annotations

import errno
import os
from collections.abc import Callable

from mig.homefs.guest import Key
from mig.kernel import procfs


class WritebackErrors:
    """The failed write-backs of one guest, on all its mounts.  ``tell`` is called whenever :attr:`why` changes."""

    def __init__(self, tell: Callable[[str], None]) -> None:
        self._tell = tell
        self._errors: dict[Key, int] = {}
        self.why = ""
        """The first failure, as a sentence; empty if there was none."""

    def failed(self, key: Key, path: str, error: int, how: str = "into its mapping of") -> None:
        """Record that dirty pages of the file were lost with the errno ``error``."""
        self._errors[key] = error
        if not self.why:
            self.why = f"what it wrote {how} {path} could not be stored: {os.strerror(error)}"
            self._tell(self.why)

    def flush(self, key: Key, fd: int) -> None:
        """Write a file on a network file system back to its server, as each close(2) does, and record a failure."""
        copy = os.dup(fd)
        try:
            os.close(copy)
        except OSError as e:  # the closing process may be the killed original of a move, which tells nobody
            self.failed(key, procfs.readlink(f"/proc/self/fd/{fd}"), e.errno or errno.EIO, "to")

    def report(self, key: Key) -> None:
        """Raise the file's error as ``OSError``, once."""
        if error := self._errors.pop(key, 0):
            raise OSError(error, os.strerror(error))

    def clear(self) -> None:
        """Clear all errors after a rollback.  No checkpoint is taken after a failure, so the rollback predates them."""
        self._errors.clear()
        if self.why:
            self.why = ""
            self._tell("")
