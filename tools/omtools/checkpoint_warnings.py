"""Warns about the descriptors that a new job inherits and that checkpoints cannot fully cover."""

from __future__ import annotations

import contextlib
import fcntl
import os
import socket
import stat
from collections.abc import Iterator

from mig.channels import logs

_NAMES = {0: "its input", 1: "its output", 2: "its error output"}
_HARMLESS = {os.makedev(1, minor) for minor in (3, 5, 7)}  # null, zero, full


def inherited() -> Iterator[str]:
    """Yield a warning for each inheritable descriptor of this process that checkpoints cannot fully cover."""
    parents = {(st.st_dev, st.st_ino) for _, st in _descriptors(os.getppid())}
    reported = set[tuple[int, int]]()
    for fd, st in _descriptors(os.getpid()):
        key = st.st_dev, st.st_ino
        if key not in reported and os.get_inheritable(fd) and (what := _limitation(fd, st, shared=key in parents)):
            reported.add(key)
            yield f"{_NAMES.get(fd, f'its descriptor {fd}')} is {what}"


def _descriptors(pid: int) -> Iterator[tuple[int, os.stat_result]]:
    with contextlib.suppress(OSError):  # another user's
        for fd in sorted(map(int, os.listdir(f"/proc/{pid}/fd"))):
            with contextlib.suppress(OSError):  # closed meanwhile
                yield fd, os.stat(f"/proc/{pid}/fd/{fd}")


def _is_log(fd: int) -> bool:
    with socket.socket(fileno=os.dup(fd)) as s, contextlib.suppress(OSError):  # it is not connected
        return s.family == socket.AF_UNIX and logs.is_log(os.fsdecode(s.getpeername()), s.type)
    return False


def _limitation(fd: int, st: os.stat_result, *, shared: bool) -> str:
    path, access = os.readlink(f"/proc/self/fd/{fd}"), fcntl.fcntl(fd, fcntl.F_GETFL) & os.O_ACCMODE
    match stat.S_IFMT(st.st_mode):
        case stat.S_IFSOCK if not _is_log(fd):
            return "a socket: no checkpoint is taken until it has closed that; give it a file or a pipe"
        case stat.S_IFIFO if access != os.O_WRONLY:
            return "a pipe: if this machine is restarted, the rest of that is lost, and the job waits for it; give it a file"
        case stat.S_IFCHR | stat.S_IFBLK if not os.isatty(fd) and st.st_rdev not in _HARMLESS:
            return f"the device {path}: what it does with that is neither undone nor repeated"
        case stat.S_IFREG if shared and access != os.O_RDONLY:
            return f"{path}, which its parent has open too: if both write to it, the job cannot be restarted"
    return ""
