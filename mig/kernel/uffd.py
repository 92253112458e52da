"""userfaultfd(2) as a pager uses it: place pages, wake threads, read events."""

from __future__ import annotations

import ctypes
import errno
import os
import struct

from mig.kernel import libc
from mig.records import record

PAGE = 4096
UFFD_API = 0xAA
UFFDIO_API, UFFDIO_REGISTER, UFFDIO_UNREGISTER = 0xC018AA3F, 0xC020AA00, 0x8010AA01
UFFDIO_WAKE, UFFDIO_COPY, UFFDIO_ZEROPAGE, UFFDIO_CONTINUE = 0x8010AA02, 0xC028AA03, 0xC020AA04, 0xC020AA07
UFFDIO_POISON = 0xC020AA08

UFFD_FEATURE_PAGEFAULT_FLAG_WP = 1 << 0
UFFD_FEATURE_EVENT_FORK = 1 << 1
UFFD_FEATURE_EVENT_REMAP = 1 << 2
UFFD_FEATURE_EVENT_REMOVE = 1 << 3
UFFD_FEATURE_EVENT_UNMAP = 1 << 6
UFFD_FEATURE_WP_UNPOPULATED = 1 << 13
UFFD_FEATURE_POISON = 1 << 14
UFFD_FEATURE_WP_ASYNC = 1 << 15
UFFDIO_REGISTER_MODE_MISSING, UFFDIO_REGISTER_MODE_WP = 1, 2

EVENT_PAGEFAULT, EVENT_FORK, EVENT_REMAP, EVENT_REMOVE, EVENT_UNMAP = 0x12, 0x13, 0x14, 0x15, 0x16
MESSAGE = 32
"""Bytes of a ``struct uffd_msg``."""


class _Copy(ctypes.Structure):
    _fields_ = [
        ("dst", ctypes.c_uint64),
        ("src", ctypes.c_uint64),
        ("len", ctypes.c_uint64),
        ("mode", ctypes.c_uint64),
        ("copied", ctypes.c_int64),
    ]


class _ZeroPage(ctypes.Structure):
    _fields_ = [("start", ctypes.c_uint64), ("len", ctypes.c_uint64), ("mode", ctypes.c_uint64), ("zeroed", ctypes.c_int64)]


_libc = ctypes.CDLL(None, use_errno=True)
_libc.ioctl.argtypes = [ctypes.c_int, ctypes.c_ulong, ctypes.c_void_p]
_Pair = ctypes.c_uint64 * 2


@record(frozen=True)
class Event:
    """One message: PAGEFAULT (``a`` the address), REMOVE and UNMAP (``[a, b)``), REMAP (``a`` to ``b``, ``n`` bytes), FORK (``a``: fd)."""

    kind: int
    a: int
    b: int = 0
    n: int = 0


def copy(fd: int, dst: int, src: int, length: int) -> tuple[int, int]:
    """Issue one UFFDIO_COPY from our memory at ``src``. Return the number of bytes copied and the errno that stopped it (0: none)."""
    c = _Copy(dst, src, length, 0, 0)
    if _libc.ioctl(fd, UFFDIO_COPY, ctypes.byref(c)) == 0:
        return length, 0
    return max(0, int(c.copied)), ctypes.get_errno()


def zeropage(fd: int, start: int, length: int) -> tuple[int, int]:
    """Issue one UFFDIO_ZEROPAGE. Return the number of bytes zeroed and the errno that stopped it (0: none)."""
    z = _ZeroPage(start, length, 0, 0)
    if _libc.ioctl(fd, UFFDIO_ZEROPAGE, ctypes.byref(z)) == 0:
        return length, 0
    return max(0, int(z.zeroed)), ctypes.get_errno()


def poison(fd: int, start: int, length: int) -> tuple[int, int]:
    """Issue one UFFDIO_POISON (Linux 6.6), so that the range raises SIGBUS. Return the bytes poisoned and the errno that stopped it."""
    z = _ZeroPage(start, length, 0, 0)
    if _libc.ioctl(fd, UFFDIO_POISON, ctypes.byref(z)) == 0:
        return length, 0
    return max(0, int(z.zeroed)), ctypes.get_errno()


def poisons() -> bool:
    """Whether this kernel has UFFDIO_POISON."""
    try:
        fd = libc.userfaultfd(os.O_CLOEXEC | os.O_NONBLOCK)
    except OSError:
        return False
    request = (ctypes.c_uint64 * 3)(UFFD_API, 0, 0)
    try:
        return _libc.ioctl(fd, UFFDIO_API, ctypes.byref(request)) == 0 and bool(request[1] & UFFD_FEATURE_POISON)
    finally:
        os.close(fd)


def wake(fd: int, start: int, length: int) -> None:
    """Wake the threads that wait for a fault in this range, so that they fault again. Errors are ignored."""
    _libc.ioctl(fd, UFFDIO_WAKE, ctypes.byref(_Pair(start, length)))


def unregister(fd: int, start: int, length: int) -> bool:
    """Unregister a range from the userfaultfd. Return False if it is no longer mapped as it was."""
    return bool(_libc.ioctl(fd, UFFDIO_UNREGISTER, ctypes.byref(_Pair(start, length))) == 0)


def _probe(fd: int, addr: int) -> int:
    request = (ctypes.c_uint64 * 4)(addr, PAGE, 0, 0)
    if _libc.ioctl(fd, UFFDIO_CONTINUE, ctypes.byref(request)) == 0:
        return 0
    return ctypes.get_errno()


def changing(fd: int) -> bool:
    """Return whether a change of the process's address space has an unread event pending, during which no page can be installed."""
    return _probe(fd, PAGE) == errno.EAGAIN


def registered(fd: int, addr: int) -> bool:
    """Return whether private memory that is registered with this userfaultfd is mapped at ``addr``. True also during a pending change.

    The probe is UFFDIO_CONTINUE, which fails harmlessly with EINVAL on registered private memory, and with ENOENT elsewhere.
    """
    return _probe(fd, addr) in (errno.EINVAL, errno.EAGAIN)


def parse(messages: bytes | bytearray | memoryview) -> list[Event]:
    """Parse the ``uffd_msg`` structures read from a userfaultfd."""
    out = []
    for at in range(0, len(messages) - MESSAGE + 1, MESSAGE):
        kind = messages[at]
        if kind == EVENT_PAGEFAULT:
            _, address = struct.unpack_from("<QQ", messages, at + 8)
            out.append(Event(kind, address & ~(PAGE - 1)))
        elif kind == EVENT_FORK:
            out.append(Event(kind, struct.unpack_from("<I", messages, at + 8)[0]))
        elif kind == EVENT_REMAP:
            out.append(Event(kind, *struct.unpack_from("<QQQ", messages, at + 8)))
        elif kind in (EVENT_REMOVE, EVENT_UNMAP):
            out.append(Event(kind, *struct.unpack_from("<QQ", messages, at + 8)))
    return out


def message(e: Event) -> bytes:
    """Serialize an event other than a page fault in the kernel's ``uffd_msg`` format."""
    if e.kind == EVENT_FORK:
        return struct.pack("<B7xI", e.kind, e.a).ljust(MESSAGE, b"\0")
    return struct.pack("<B7xQQQ", e.kind, e.a, e.b, e.n)


def read(fd: int, limit: int = 16) -> list[Event]:
    """Return up to ``limit`` pending events without blocking. Raises ``OSError``."""
    try:
        return parse(os.read(fd, limit * MESSAGE))
    except OSError as e:
        if e.errno in (errno.EAGAIN, errno.EINTR):
            return []
        raise
