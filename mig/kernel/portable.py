"""System calls and constants that the standard library omits if Python was built against an old C library, as conda's is.

They behave like their namesakes in ``os``, ``signal`` and ``fcntl``. The numbers are those of x86-64.
"""

from __future__ import annotations

import ctypes
import errno
import os
from ctypes import byref, c_int64, c_long, c_void_p

MFD_CLOEXEC, MFD_ALLOW_SEALING = 1, 2
F_GET_SEALS, F_SEAL_WRITE = 1034, 8
RWF_APPEND = 0x10

_NR_MEMFD_CREATE, _NR_COPY_FILE_RANGE, _NR_PWRITEV2, _NR_PIDFD_SEND_SIGNAL, _NR_PIDFD_OPEN = 319, 326, 328, 424, 434
_Iovec = c_void_p * 2

_syscall = ctypes.CFUNCTYPE(c_long, c_long, *[c_void_p] * 6, use_errno=True)(("syscall", ctypes.CDLL(None)))


def _call(number: int, a: object, b: object, c: object = 0, d: object = 0, e: object = 0, f: object = 0) -> int:
    while (result := _syscall(number, a, b, c, d, e, f)) < 0:
        if (code := ctypes.get_errno()) != errno.EINTR:
            raise OSError(code, os.strerror(code))
    return int(result)


def _c_int(number: int) -> int:
    """Return ``number``, or raise ``OverflowError`` if the kernel would truncate it and act on another process."""
    if not -(1 << 31) <= number < 1 << 31:
        raise OverflowError(f"{number} does not fit a C int")
    return number


def memfd_create(name: str, flags: int = MFD_CLOEXEC) -> int:
    """Return a descriptor of a new anonymous file."""
    return _call(_NR_MEMFD_CREATE, os.fsencode(name), flags)


def pidfd_open(pid: int, flags: int = 0) -> int:
    """Return a close-on-exec descriptor that refers to the process ``pid``."""
    return _call(_NR_PIDFD_OPEN, _c_int(pid), flags)


def pidfd_send_signal(pidfd: int, sig: int, info: bytes | None = None) -> None:
    """Send ``sig`` to the process of ``pidfd``, optionally with a ``siginfo_t``."""
    _call(_NR_PIDFD_SEND_SIGNAL, pidfd, _c_int(sig), info)


def copy_file_range(src: int, dst: int, count: int, offset_src: int | None = None, offset_dst: int | None = None) -> int:
    """Copy up to ``count`` bytes and return their number. Without an offset, the descriptor's position is used and advanced."""
    src_at, dst_at = (None if offset is None else byref(c_int64(offset)) for offset in (offset_src, offset_dst))
    return _call(_NR_COPY_FILE_RANGE, src, src_at, dst, dst_at, count)


def pwrite(fd: int, data: bytes, offset: int, flags: int) -> int:
    """Write with the ``RWF_*`` flags of pwritev2(2), and return the number of bytes written."""
    return _call(_NR_PWRITEV2, fd, _Iovec(ctypes.cast(ctypes.c_char_p(data), c_void_p), len(data)), 1, offset, 0, flags)
