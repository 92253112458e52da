"""File handles (name_to_handle_at(2)), which identify a file across renames and reboots."""

from __future__ import annotations

import ctypes
import errno
import os
import time

from mig.kernel.libc import oserror

_libc = ctypes.CDLL(None, use_errno=True)
_AT_EMPTY_PATH, _AT_HANDLE_FID = 0x1000, 0x200
_MOST = 128
_CREATION_S = 2.0
"""How long ENOMEM is retried. iget_locked() also fails with it while a new file is being created with the handle's inode number."""


class _Handle(ctypes.Structure):
    _fields_ = [("size", ctypes.c_uint), ("type", ctypes.c_int), ("data", ctypes.c_ubyte * _MOST)]


def of(fd: int, *, to_compare: bool = False) -> bytes:
    """Return the handle of the file ``fd``, which may be an O_PATH descriptor. Raises ``OSError`` if its file system has no handles.

    ``to_compare`` asks for the handle that fanotify reports, which more file systems have, but which need not open the file.
    """
    handle, mount = _Handle(size=_MOST), ctypes.c_int()
    if _libc.name_to_handle_at(fd, b"", ctypes.byref(handle), ctypes.byref(mount), _AT_EMPTY_PATH | _AT_HANDLE_FID * to_compare) < 0:
        if to_compare and ctypes.get_errno() == errno.EINVAL:  # before Linux 6.5
            return of(fd)
        oserror("name_to_handle_at")
    return bytes(handle)[: 8 + handle.size]


def opened(handle: bytes, directory: int) -> int:
    """Open a handle with O_PATH. ``directory`` is any readable directory on the same file system. Needs root.

    Raises ``OSError`` (``ESTALE``) if the file no longer exists.
    """
    whole = _Handle.from_buffer_copy(handle.ljust(ctypes.sizeof(_Handle), b"\0"))
    deadline = time.monotonic() + _CREATION_S
    while (fd := int(_libc.open_by_handle_at(directory, ctypes.byref(whole), os.O_PATH | os.O_CLOEXEC))) < 0:
        if ctypes.get_errno() != errno.ENOMEM or time.monotonic() > deadline:
            oserror("open_by_handle_at")
        time.sleep(0.001)
    return fd
