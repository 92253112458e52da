"""Parse the mount tables in /proc, whose paths are escaped bytes, and reach kernel file systems that need not be mounted."""

from __future__ import annotations

import contextlib
import ctypes
import os
import re
from pathlib import Path

from mig.kernel.libc import oserror
from mig.records import record

_NR_FSOPEN, _NR_FSCONFIG, _NR_FSMOUNT = 430, 431, 432
_CLOEXEC, _FSCONFIG_CMD_CREATE = 1, 6
_ESCAPE = re.compile(rb"\\([0-7]{3})")
_libc = ctypes.CDLL(None, use_errno=True)


@record(frozen=True)
class Mount:
    """One entry of a mount table: the mount point, file system type and options."""

    where: str
    kind: str
    options: frozenset[str]


def unescape(name: bytes) -> str:
    r"""Decode a path from a mount table, where the kernel writes spaces, tabs, newlines and backslashes as ``\040`` and so on."""
    return os.fsdecode(_ESCAPE.sub(lambda m: bytes([int(m[1], 8)]), name))


def parse(data: bytes) -> list[Mount]:
    """Parse /proc/PID/mounts, keeping its order: a later mount covers an earlier one at the same place."""
    fields = (line.split(b" ") for line in data.split(b"\n"))
    return [Mount(unescape(f[1]), os.fsdecode(f[2]), frozenset(os.fsdecode(f[3]).split(","))) for f in fields if len(f) > 3]


def parse_info(data: bytes) -> list[tuple[int, Mount]]:
    """Parse /proc/PID/mountinfo into pairs of mount ID and mount."""
    fields = (line.split(b" ") for line in data.split(b"\n") if line)
    return [(int(f[0]), Mount(unescape(f[4]), os.fsdecode(f[f.index(b"-") + 1]), frozenset(os.fsdecode(f[5]).split(",")))) for f in fields]


def device(pid: int, where: str) -> int:
    """Return the device number of the file system that ``pid`` has mounted exactly at ``where``, or 0 if there is none or access is
    denied.

    Only mountinfo is read, so an unresponsive file server cannot block the call.
    """
    try:
        lines = Path(f"/proc/{pid}/mountinfo").read_bytes().split(b"\n")
    except OSError:
        return 0
    found = [f[2] for line in lines if len(f := line.split(b" ")) > 4 and unescape(f[4]) == where]
    return os.makedev(*map(int, found[-1].split(b":"))) if found else 0


def mounted() -> list[Mount]:
    """Return all mounts in our mount namespace."""
    return parse(Path("/proc/self/mounts").read_bytes())


def v1_cpu() -> Mount | None:
    """Return the mount of the cgroup v1 cpu controller, or None on a unified system."""
    return next((m for m in mounted() if m.kind == "cgroup" and "cpu" in m.options), None)


def superblock(kind: str) -> int:
    """Create a file system of type ``kind`` and return its fsopen(2) descriptor. Raises ``OSError``."""
    fd = int(_libc.syscall(_NR_FSOPEN, kind.encode(), _CLOEXEC))
    if fd < 0:
        oserror("fsopen", kind)
    if _libc.syscall(_NR_FSCONFIG, fd, _FSCONFIG_CMD_CREATE, None, None, 0) < 0:
        os.close(fd)
        oserror("fsconfig", kind)
    return fd


def root_of(created: int) -> int:
    """Return a descriptor of the root directory of a :func:`superblock`, which is mounted nowhere. Works once. Raises ``OSError``."""
    fd = int(_libc.syscall(_NR_FSMOUNT, created, _CLOEXEC, 0))
    if fd < 0:
        oserror("fsmount")
    return fd


def open_in(kind: str, path: str, flags: int = os.O_RDONLY) -> int:
    """Open ``path`` in the kernel's file system ``kind`` (tracefs, fusectl), mounted or not. Raises ``OSError``."""
    with contextlib.ExitStack() as stack:
        stack.callback(os.close, created := superblock(kind))
        stack.callback(os.close, root := root_of(created))
        return os.open(path, flags | os.O_CLOEXEC, dir_fd=root)
