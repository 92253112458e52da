"""Watch directories with inotify(7). Events are ordered, and are queued before the call that caused them returns."""

from __future__ import annotations

import ctypes
import errno
import fcntl
import os
import sys
import termios
from struct import Struct
from typing import NamedTuple

from mig.kernel import procfs, watch_quota
from mig.kernel.libc import oserror

IN_MODIFY, IN_ATTRIB, IN_MOVED_FROM, IN_MOVED_TO, IN_CREATE, IN_DELETE = 0x2, 0x4, 0x40, 0x80, 0x100, 0x200
IN_ACCESS, IN_CLOSE_WRITE, IN_OPEN, IN_Q_OVERFLOW, IN_IGNORED = 0x1, 0x8, 0x20, 0x4000, 0x8000
IN_CLOSE_NOWRITE, IN_MOVE_SELF, IN_ALL_EVENTS = 0x10, 0x800, 0xFFF
IN_ONLYDIR, IN_EXCL_UNLINK, IN_MASK_ADD, IN_ISDIR, IN_ONESHOT = 0x1000000, 0x4000000, 0x20000000, 0x40000000, 0x80000000
NAMES = IN_MOVED_FROM | IN_MOVED_TO | IN_CREATE | IN_DELETE
TARGET = "anon_inode:inotify"
"""The link target of an instance's descriptor."""
_EVENT = Struct("=iIII")  # wd, mask, cookie, len
_BUFFER, _LONGEST = 4096, _EVENT.size + 256

_libc = ctypes.CDLL(None, use_errno=True)


class Event(NamedTuple):
    """A change in a watched directory. ``watch`` is -1 if events were lost, and ``name`` is empty for the directory itself."""

    watch: int
    mask: int
    name: bytes


class Watch(NamedTuple):
    """A watch as fdinfo shows it. ``device`` is the superblock's, and ``handle`` the file handle of type ``handle_type``."""

    number: int
    device: int
    inode: int
    mask: int
    handle_type: int
    handle: bytes


def watches(pid: int, fd: int) -> list[Watch]:
    """Return the watches of a process's inotify instance; none if that is gone."""
    try:
        lines = procfs.descriptor(pid, fd).extra.get("inotify wd", [])
    except ProcessLookupError:
        return []
    found = []
    for line in lines:
        fields = dict(word.split(":") for word in f"wd:{line}".split())
        number, sdev, inode, mask, kind = (int(fields.get(name, "0"), 16) for name in ("wd", "sdev", "ino", "mask", "fhandle-type"))
        device, handle = os.makedev(sdev >> 20, sdev & 0xFFFFF), bytes.fromhex(fields.get("f_handle", ""))
        found.append(Watch(number, device, inode, mask & IN_ALL_EVENTS, kind, handle))
    return found


class Watcher:
    """An inotify instance for directories. Raises ``OSError`` (``EMFILE``) if there are too many instances."""

    def __init__(self) -> None:
        self.fd = watch_quota.create("inotify_init1", os.O_CLOEXEC | os.O_NONBLOCK)

    def add(self, path: str, mask: int = NAMES | IN_ATTRIB | IN_MODIFY | IN_MOVE_SELF | IN_ONLYDIR | IN_EXCL_UNLINK) -> int:
        """Watch a directory for changes of names, attributes and contents, and return the watch descriptor.

        Raises ``OSError``: ``ENOSPC`` at fs.inotify.max_user_watches, or ``EACCES``.
        """
        watch = int(_libc.inotify_add_watch(self.fd, path.encode(), mask))
        if watch < 0:
            oserror("inotify_add_watch", path)
        return watch

    def read(self) -> list[Event]:
        """Return at least the events that are queued now, without blocking."""
        try:
            data = os.read(self.fd, _BUFFER)
        except BlockingIOError:
            return []
        if len(data) > _BUFFER - _LONGEST and (rest := int.from_bytes(fcntl.ioctl(self.fd, termios.FIONREAD, bytes(4)), sys.byteorder)):
            data += os.read(self.fd, rest)
        out, at = [], 0
        while at < len(data):
            watch, mask, _, length = _EVENT.unpack_from(data, at)
            at += _EVENT.size
            out.append(Event(watch, mask, data[at : at + length].rstrip(b"\0")))
            at += length
        return out

    def close(self) -> None:
        """Close the instance, which removes all watches."""
        os.close(self.fd)


def remove_watch(fd: int, watch: int) -> None:
    """Remove a watch from the inotify instance ``fd``, unless it is gone. The instance's reader gets ``IN_IGNORED``."""
    if _libc.inotify_rm_watch(fd, watch) < 0 and ctypes.get_errno() != errno.EINVAL:
        oserror("inotify_rm_watch")
