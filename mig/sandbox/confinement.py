"""Identify the namespaces and the root directory of a process, to tell whether two processes are in the same sandbox."""

from __future__ import annotations

import contextlib
import os
from collections.abc import Iterable
from functools import cache
from typing import NamedTuple

from mig.kernel import mount_api, procfs
from mig.model import Sandbox

_NAMES = {"mnt": "mnt", "pid": "pid", "pid_for_children": "pid", "net": "net", "ipc": "ipc", "uts": "uts", "user": "user",
          "cgroup": "cgroup", "time": "time", "time_for_children": "time"}  # fmt: skip
"""The user-facing name of each entry in /proc/PID/ns."""


class Confinement(NamedTuple):
    """The inode of each entry in /proc/PID/ns, the mount ID and inode of the root directory, and the text of the ID maps."""

    namespaces: dict[str, int]
    root: tuple[int, int]
    maps: bytes

    def other_namespaces(self, other: Confinement) -> tuple[str, ...]:
        """Return the names of the namespaces that differ between the two."""
        names = [_NAMES[entry] for entry, inode in self.namespaces.items() if other.namespaces[entry] != inode]
        return tuple(dict.fromkeys(names + ["user"] * (self.maps != other.maps)))


class Arrived(NamedTuple):
    """A guest's sandbox, if it has one, and its confinement right after its restore."""

    sandbox: Sandbox | None
    confinement: Confinement


@cache
def _entries() -> list[str]:
    ours = os.listdir("/proc/self/ns")  # a kernel need not have all of them
    return [entry for entry in _NAMES if entry in ours]


def of(pid: int) -> Confinement:
    """Read the confinement of process ``pid``. Raises ``ProcessLookupError`` if it has exited, or ``PermissionError``."""
    try:
        namespaces = {entry: _namespace(pid, entry) for entry in _entries()}
        maps = procfs.read(f"/proc/{pid}/uid_map") + b"/" + procfs.read(f"/proc/{pid}/gid_map")
        return Confinement(namespaces, mount_api.place(f"/proc/{pid}/root"), maps)
    except OSError as e:
        if isinstance(e, FileNotFoundError) or procfs.state(pid) in (None, "Z", "X"):  # /proc also answers EACCES or EINVAL then
            raise ProcessLookupError(f"process {pid} has exited") from e
        raise


def _namespace(pid: int, entry: str) -> int:
    try:
        return os.stat(f"/proc/{pid}/ns/{entry}").st_ino
    except FileNotFoundError:
        return 0  # a PID namespace that has no process yet; an exiting process has lost its root before


def has_own_users(pid: int) -> bool:
    """Return whether ``pid`` is in another user namespace than we are, where its capabilities grant nothing here. False if it is hidden."""
    try:
        return os.stat(f"/proc/{pid}/ns/user").st_ino != os.stat("/proc/self/ns/user").st_ino
    except (FileNotFoundError, ProcessLookupError, PermissionError):
        return False


def first_outside(pids: Iterable[int], expected: Confinement, *, same_root: bool) -> int:
    """Return a live process of ``pids`` with a thread in other namespaces than ``expected`` or, with ``same_root``, another root; or 0."""
    for pid in pids:
        with contextlib.suppress(ProcessLookupError):
            for tid in procfs.threads(pid):
                if (now := of(tid)).other_namespaces(expected) or (same_root and now.root != expected.root):
                    return pid
    return 0
