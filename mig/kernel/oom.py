"""Make a guest's helpers the OOM killer's last choice.

The death of a helper loses the guest, and a helper is larger than many a guest. Children inherit ``oom_score_adj``, and with it the right
to return to the value that root has last set. So a helper drops the protection from every process that a user will control.
"""

from __future__ import annotations

import contextlib
import os
from collections.abc import Iterator

from mig.kernel import procfs
from mig.kernel.fullio import write_all

HELPER = -900
"""The ``oom_score_adj`` of helpers. Unlike -1000, it lets the kernel kill one that has itself taken nearly all memory."""


def protect() -> None:
    """Protect this process and its future children. Does nothing without ``CAP_SYS_RESOURCE``, as in most containers."""
    with contextlib.suppress(PermissionError):
        _set(HELPER)


def unprotect() -> bool:
    """Drop this process's protection, and the right to regain it without privilege. Return whether it had any. Call this as root."""
    if is_protected := procfs.read("/proc/self/oom_score_adj").startswith(b"-"):
        _set(0)
    return is_protected


@contextlib.contextmanager
def unprotected() -> Iterator[None]:
    """Start the children of this block without protection."""
    was_protected = unprotect()
    try:
        yield
    finally:
        if was_protected:
            protect()


def _set(value: int) -> None:
    fd = os.open("/proc/self/oom_score_adj", os.O_WRONLY | os.O_CLOEXEC)
    try:
        write_all(fd, b"%d" % value)
    finally:
        os.close(fd)
