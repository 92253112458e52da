"""Identify a process safely despite PID reuse: by PID, start time and boot ID, and by a pidfd while acting on it."""

from __future__ import annotations

import contextlib
import functools
import os
from collections.abc import Iterator
from pathlib import Path

from mig.kernel import libc, portable, procfs
from mig.model import ProcessId


@functools.cache
def boot_id() -> str:
    """Return the kernel's boot ID, which all containers of one machine share."""
    return Path("/proc/sys/kernel/random/boot_id").read_text().strip()


def identity(pid: int) -> ProcessId:
    """Return the identity of the process that has ``pid`` now. Raises ``ProcessLookupError`` if there is none."""
    return ProcessId(pid, procfs.stat(pid).start, boot_id())


def still(who: ProcessId) -> bool:
    """Return whether this process still exists, possibly as a zombie."""
    try:
        return identity(who.pid) == who
    except ProcessLookupError:
        return False


def open_process(who: ProcessId) -> int:
    """Return a close-on-exec pidfd of exactly this process. Raises ``ProcessLookupError`` if it has exited, even if its PID was reused."""
    fd = portable.pidfd_open(who.pid)
    # looked up after the open: if the pid had changed hands before, the start time shows it; later the pidfd holds
    if not still(who):
        os.close(fd)
        raise ProcessLookupError(3, f"process {who.pid} is not the one that was meant")
    return fd


@contextlib.contextmanager
def borrowed(pid: int, fd: int) -> Iterator[int]:
    """Yield a duplicate of the descriptor ``fd`` of process ``pid``, and close it afterwards. Raises ``OSError``."""
    copy = libc.pidfd_getfd(pid, fd)
    try:
        yield copy
    finally:
        os.close(copy)
