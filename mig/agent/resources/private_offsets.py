"""Verify that nobody at home uses the offset of a standard stream that seemed to be the guest's alone.

No scan of /proc finds every holder of an open file. But the deputy keeps the guest's descriptors and leaves their offsets alone.
"""

from __future__ import annotations

import contextlib
import os
from collections.abc import Collection, Iterator

from mig.kernel import filelocks, procfs


def read(pid: int, shared: Collection[int]) -> list[procfs.Descriptor]:
    """Return the standard streams of a stopped process that are files with an offset, and not among our descriptors ``shared``.

    The file of the standard error is left out too, because warnings move its offset.
    """
    files = list(_files(pid))
    stderr = {d.target for d in files if d.fd == 2}
    return [d for d in files if d.target not in stderr and not any(filelocks.is_shared(ours, pid, d.fd) for ours in shared)]


def losses(deputy: int, before: list[procfs.Descriptor]) -> set[str]:
    """Describe each of the streams ``before`` whose offset has moved."""
    offsets = {(d.fd, d.mnt_id, d.ino): d.pos for d in before}
    moved = {d.target for d in _files(deputy) if offsets.get((d.fd, d.mnt_id, d.ino), d.pos) != d.pos}
    return {f"a process that was not known to share its offset in {path} has used it, so data may be lost or read twice" for path in moved}


def _files(pid: int) -> Iterator[procfs.Descriptor]:
    for fd in (0, 1, 2):
        with contextlib.suppress(ProcessLookupError, PermissionError):  # it is closed, or the process is exiting
            if (d := procfs.descriptor(pid, fd)).target.startswith("/") and not d.flags & os.O_APPEND:
                yield d
