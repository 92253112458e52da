"""Refuse to dump a tree whose lock is held only by a mapping. Without a descriptor, neither CRIU nor home can restore it."""

from __future__ import annotations

import contextlib
import os
from collections.abc import Collection, Iterable

from mig.errors import MigError
from mig.homefs.client import prefetch
from mig.homefs.inode_numbers import may_be
from mig.homefs.special.code_files import is_code
from mig.kernel import filelocks, procfs

_JVM_COUNTERS = "/hsperfdata_"
"""The JVM locks its file there in this way, only to detect a JVM with the same PID in another container."""


def check_at_home(targets: procfs.Targets, mapped: Iterable[str]) -> None:
    """Apply :func:`check` to the flocks of a frozen tree. Reading /proc/locks is slow, so that needs a data file among ``mapped``."""
    data = {path for path in mapped if _JVM_COUNTERS not in path and not is_code(os.fsencode(os.path.basename(path)), ())}
    if not data.difference(prefetch.opened(targets)):
        return
    if files := {file for pid, file, waits in filelocks.shown("FLOCK") if pid in targets and not waits}:
        files -= {filelocks.file_of(pid, fd) for pid in targets for fd, _ in filelocks.locked(pid)}
        check(targets, [int(file.rpartition(":")[2]) for file in files])


def check(pids: Iterable[int], inodes: Collection[int]) -> None:
    """Raise :class:`MigError` if a process maps one of ``inodes``, the locked files for which the tree has no descriptor."""
    for pid in pids if inodes else ():
        with contextlib.suppress(ProcessLookupError):
            for m in procfs.maps(pid):
                if m.ino and any(may_be(m.ino, inode) for inode in inodes) and _JVM_COUNTERS not in m.path:
                    what = f"it has closed {m.path}, and would lose the lock that its mapping of that file still holds"
                    raise MigError(what, hint="try again when it has unmapped the file")
