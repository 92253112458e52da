"""inotify(7): changes in directories, told in the order in which they were made, and queued before the call that made them returns."""

from __future__ import annotations

import ctypes
import fcntl
import os
import termios
from struct import Struct

from mig.kernel.libc import oserror
from mig.records import record

IN_MODIFY, IN_ATTRIB, IN_MOVED_FROM, IN_MOVED_TO, IN_CREATE, IN_DELETE = 0x2, 0x4, 0x40, 0x80, 0x100, 0x200
IN_Q_OVERFLOW, IN_IGNORED = 0x4000, 0x8000
IN_ONLYDIR, IN_EXCL_UNLINK = 0x1000000, 0x4000000
NAMES = IN_MOVED_FROM | IN_MOVED_TO | IN_CREATE | IN_DELETE
_EVENT = Struct("=iIII")  # wd, mask, cookie, len

_libc = ctypes.CDLL(None, use_errno=True)


@record(frozen=True)
class Event:
    """Something in a watched directory; ``watch`` -1 when events were lost, ``name`` empty for the directory itself."""

    watch: int
    mask: int
    name: bytes


class Watcher:
    """Watched directories.  Raises ``OSError`` (``EMFILE``) when root has too many such watchers."""

    def __init__(self) -> None:
        self.fd = int(_libc.inotify_init1(os.O_CLOEXEC | os.O_NONBLOCK))
        if self.fd < 0:
            oserror("inotify_init1")

    def add(self, path: str) -> int:
        """Hear of names and attributes in this directory; raises ``OSError`` (``ENOSPC``: fs.inotify.max_user_watches; ``EACCES``)."""
        watch = int(_libc.inotify_add_watch(self.fd, path.encode(), NAMES | IN_ATTRIB | IN_MODIFY | IN_ONLYDIR | IN_EXCL_UNLINK))
        if watch < 0:
            oserror("inotify_add_watch", path)
        return watch

    def pending(self) -> bool:
        """Whether :meth:`read` has something."""
        return fcntl.ioctl(self.fd, termios.FIONREAD, b"\0\0\0\0") != b"\0\0\0\0"

    def read(self) -> list[Event]:
        """What has happened; empty when nothing."""
        try:
            data = os.read(self.fd, 65536)
        except BlockingIOError:
            return []
        out, at = [], 0
        while at < len(data):
            watch, mask, _, length = _EVENT.unpack_from(data, at)
            at += _EVENT.size
            out.append(Event(watch, mask, data[at : at + length].rstrip(b"\0")))
            at += length
        return out

    def close(self) -> None:
        """All watches end."""
        os.close(self.fd)
