"""Find out whether a lock that a guest has taken on a directory, which only its host knows of, conflicts with another's.

The keeper reports it within milliseconds (:mod:`mig.cell.resources.directory_locks`). Home's kernel lists the locks of processes at home.
Of another guest it shows only that its file server has the directory open.
"""

from __future__ import annotations

import os
from collections.abc import Mapping

from mig import process_names
from mig.kernel import libc, process_scan, procfs
from mig.os_errors import suppress_unless_shortage


def find_conflict(is_exclusive: Mapping[int, bool], own_server: int) -> str:
    """Return a message if another process may hold a conflicting lock, else "". The keys are the low 32 bits of inode numbers. Blocking."""
    for pid in process_scan.pids({own_server, os.getpid()}):
        for fd, path in procfs.targets([pid]).get(pid, {}).items():
            with suppress_unless_shortage():  # closed meanwhile
                link = f"/proc/{procfs.live_thread(pid)}/fd/{fd}"
                ours = is_exclusive.get(libc.identity(link)[1] & 0xFFFFFFFF) if path.startswith("/") else None
                if ours is not None and (who := _rival(pid, fd, is_exclusive=ours)) and os.path.isdir(link):
                    return f"it has locked the directory {path} away from home while {who}; check their results, and lock a file instead"
    return ""


def _rival(pid: int, fd: int, *, is_exclusive: bool) -> str:
    d = procfs.descriptor(pid, fd)
    if any(" FLOCK " in line and (is_exclusive or " WRITE " in line) for line in d.extra.get("lock", [])):
        return f"process {pid} had a lock on it"
    if is_exclusive and not d.flags & os.O_PATH and procfs.comm(pid) == process_names.NAMES["mig.agent.fileserver"]:
        return "another guest had it open, and may have locked it too"
    return ""
