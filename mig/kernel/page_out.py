"""Swap out the memory of a frozen process, using process_madvise(2) with MADV_PAGEOUT."""

from __future__ import annotations

import logging
import os

from mig.kernel import libc, portable, procfs

log = logging.getLogger(__name__)

MADV_PAGEOUT = 21
CHUNK = 64 << 20
"""Maximum number of bytes per call, because a call cannot be interrupted."""


def page_out(pid: int) -> int:
    """Ask the kernel to swap out the anonymous and shared memory of ``pid``, and return the number of bytes advised.

    File mappings are left alone, and without swap space nothing is written. Raises ``ProcessLookupError``.
    """
    asked = 0
    pidfd = portable.pidfd_open(pid)
    try:
        for m in procfs.maps(pid):
            if (m.ino and not m.path.startswith(("/dev/zero", "/SYSV", "/memfd:"))) or m.path.startswith("[v"):
                continue
            for at in range(m.start, m.end, CHUNK):
                try:
                    asked += libc.process_madvise(pidfd, at, min(CHUNK, m.end - at), MADV_PAGEOUT)
                except OSError as e:  # locked memory, say; or a kernel that cannot do it
                    log.debug("process %d, %#x: %s", pid, at, e)
    finally:
        os.close(pidfd)
    return asked
