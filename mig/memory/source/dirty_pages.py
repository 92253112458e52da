"""Dirty page tracking for a running process, from outside, with a userfaultfd in asynchronous write-protect mode (Linux 6.7).

The process gets no message or signal. It stops only briefly at the start, to create the userfaultfd (:mod:`mig.memory.inject`). From
then on the kernel clears a page table bit at the first write to a page. When the descriptor is closed, even by our death, the kernel
removes the bits and leaves the process as it was.

A page counts as clean only on positive evidence: its mapping is registered, and it is present and unwritten. New, moved and remapped
mappings are not registered, discarded pages are not present, and the zero page does not count as present.
"""

from __future__ import annotations

import ctypes
import errno
import os
from collections.abc import Iterable, Sequence

from mig.kernel import pagemap, uffd
from mig.kernel.libc import _libc as libc
from mig.kernel.libc import oserror, userfaultfd
from mig.memory.ranges import join

UFFD_USER_MODE_ONLY = 1
"""The userfaultfd flag that needs no privilege. It suffices, because the kernel resolves asynchronous write faults itself."""
FLAGS = os.O_CLOEXEC | os.O_NONBLOCK | UFFD_USER_MODE_ONLY
FEATURES = uffd.UFFD_FEATURE_PAGEFAULT_FLAG_WP | uffd.UFFD_FEATURE_WP_UNPOPULATED | uffd.UFFD_FEATURE_WP_ASYNC

libc.ioctl.argtypes = [ctypes.c_int, ctypes.c_ulong, ctypes.c_void_p]

_THERE = pagemap.PAGE_IS_PRESENT | pagemap.PAGE_IS_SWAPPED
_TRACKED = pagemap.PAGE_IS_WPALLOWED
_WRITTEN = pagemap.PAGE_IS_WRITTEN
_ZERO = pagemap.PAGE_IS_PFNZERO


def available() -> bool:
    """Return whether this kernel supports asynchronous write protection and PAGEMAP_SCAN."""
    try:
        fd = userfaultfd(FLAGS)
    except OSError:
        return False
    try:
        enable(fd)
        own = os.open("/proc/self/pagemap", os.O_RDONLY | os.O_CLOEXEC)
        try:
            list(pagemap.scan(own, 0, pagemap.PAGE, mask=_TRACKED, returned=_TRACKED))
        finally:
            os.close(own)
    except OSError:
        return False
    finally:
        os.close(fd)
    return True


def enable(fd: int, features: int = FEATURES) -> None:
    """Enable a userfaultfd with UFFDIO_API and these features. Raises ``OSError`` (``EINVAL``) if the kernel is too old."""
    request = (ctypes.c_uint64 * 3)(uffd.UFFD_API, features, 0)
    if libc.ioctl(fd, uffd.UFFDIO_API, ctypes.addressof(request)) < 0:
        oserror("ioctl(UFFDIO_API)")


def register(fd: int, ranges: Iterable[tuple[int, int]], mode: int = uffd.UFFDIO_REGISTER_MODE_WP) -> list[tuple[int, int]]:
    """Register whole mappings of a stopped process with the userfaultfd, and return those that the kernel accepted.

    Registering part of a mapping would split it, and the process could no longer ``mremap`` it as one. Raises ``OSError``.
    """
    out = []
    for start, end in ranges:
        request = (ctypes.c_uint64 * 4)(start, end - start, mode, 0)
        if libc.ioctl(fd, uffd.UFFDIO_REGISTER, ctypes.addressof(request)) == 0:
            out.append((start, end))
        # unsupported kind of mapping, or already registered
        elif (e := ctypes.get_errno()) not in (errno.EINVAL, errno.EBUSY, errno.EPERM):
            raise OSError(e, f"ioctl(UFFDIO_REGISTER): {os.strerror(e)}")
    return out


class DirtyPages:
    """The dirty page tracking of one process. Takes ownership of ``fd``, an enabled userfaultfd with which ``ranges`` are registered."""

    def __init__(self, pid: int, fd: int, ranges: Sequence[tuple[int, int]]) -> None:
        """Open the process's pagemap. Raises ``OSError``, after closing ``fd``."""
        self.fd = fd
        self.ranges = ranges
        self._pagemap = -1
        try:
            self._pagemap = os.open(f"/proc/{pid}/pagemap", os.O_RDONLY | os.O_CLOEXEC)
        except OSError:
            self.close()
            raise

    def written(self) -> tuple[list[tuple[int, int]], list[tuple[int, int]]]:
        """Return the pages dirtied since the last call (at first: all populated pages), and atomically write-protect them again.

        The result is ``(data, zero)``: dirty pages with data, and dirty pages that now map the zero page.
        """
        data: list[tuple[int, int]] = []
        zero: list[tuple[int, int]] = []
        guard = pagemap.guard()
        for start, end in self.ranges:
            found = pagemap.scan(
                self._pagemap, start, end, flags=pagemap.PM_SCAN_WP_MATCHING,
                inverted=guard, mask=_TRACKED | _WRITTEN | guard, anyof=_THERE, returned=_ZERO,
            )  # fmt: skip
            for a, b, categories in found:
                (zero if categories & _ZERO else data).append((a, b))
        return data, zero

    def unwritten(self) -> list[tuple[int, int]]:
        """Return the clean pages that hold data, without changing any protection."""
        out: list[tuple[int, int]] = []
        without = _WRITTEN | _ZERO | pagemap.guard()
        for start, end in self.ranges:
            found = pagemap.scan(self._pagemap, start, end, inverted=without, mask=_TRACKED | without, anyof=_THERE, returned=0)
            out += ((a, b) for a, b, _ in found)
        return join(out)

    def still(self, start: int, end: int) -> list[tuple[int, int]]:
        """Return the populated pages of ``[start, end)`` that are still clean, including zero pages."""
        without = _WRITTEN | pagemap.guard()
        found = pagemap.scan(self._pagemap, start, end, inverted=without, mask=_TRACKED | without, anyof=_THERE, returned=0)
        return [(a, b) for a, b, _ in found]

    def close(self) -> None:
        """Stop tracking; idempotent. The kernel needs 20-39 ms/GiB to clear its bits, during which the process keeps running."""
        for fd in (self._pagemap, self.fd):
            if fd >= 0:
                os.close(fd)
        self._pagemap = self.fd = -1
