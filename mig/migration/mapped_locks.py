"""Refuse to dump a tree whose lock is held only by a mapping. Without a descriptor, neither CRIU nor home can restore it.

The kernel does not show which mapping holds a lock. At home, such a lock is one that /proc/locks lists more often than the descriptors do.
"""

from __future__ import annotations

import contextlib
import os
import re
from collections import Counter
from collections.abc import Collection, Iterable
from typing import NamedTuple

from mig.errors import MigError
from mig.homefs.client.prefetch import is_homes
from mig.homefs.special.code_files import is_code
from mig.kernel import filelocks, libc, process_scan, procfs

_JVM_COUNTERS = b"/hsperfdata_"
"""The JVM locks its file there in this way, only to detect a JVM with the same PID in another container."""
_MAPPING = re.compile(rb" (\w+:\w+) (\d+) +(/.*)")
_LOCK = re.compile(r": (FLOCK|OFDLCK) +\S+ +(\S+) +(\S+) (\S+) (.*)")
_SEARCHES = 5
"""Number of searches for a lock's descriptor. Each may miss that of a running process, which unlocks and locks meanwhile."""


class _Lock(NamedTuple):
    """A lock as /proc shows it. ``taker`` is a PID, or -1 for an OFD lock."""

    kind: str
    mode: str
    taker: int
    file: str
    extent: str


def check_at_home(pids: Collection[int]) -> None:
    """Raise :class:`MigError` if a file that this frozen tree maps has a lock without a descriptor, unless that is another's flock.

    Reading /proc/locks waits for an RCU grace period, so a tree that maps only code is not checked.
    """
    mapped = _mapped(pids)
    names = {os.path.basename(path).removesuffix(" (deleted)") for path in mapped.values() if is_homes(path)}
    if all(is_code(os.fsencode(name), ()) for name in names.difference(map(procfs.program, pids))):
        return
    listed = Counter(lock for lock in _read("/proc/locks") if lock.file in mapped)
    if not (left := _without_descriptor(listed, pids)):
        return
    family = set(pids).union(*map(process_scan.ancestors, pids))
    suspects = {lock for lock in left if lock.taker in family or lock.taker < 0 or procfs.has_exited(lock.taker)}
    if own := {lock for lock in suspects if lock.taker in pids}:
        raise _refusal(mapped[min(own).file])
    for _ in range(_SEARCHES):
        suspects = set(_without_descriptor(Counter({lock: listed[lock] for lock in suspects}), process_scan.pids()))
        if not suspects:
            return
        listed &= Counter(_read("/proc/locks"))
    raise _refusal(mapped[min(suspects).file])


def check(pids: Iterable[int], device: int, inodes: Collection[int]) -> None:
    """Raise :class:`MigError` if a process maps one of ``inodes``, the files of ``device`` with a lock for which it has no descriptor."""
    mapped = _mapped(pids) if inodes else {}
    for inode in inodes:
        if path := mapped.get(f"{os.major(device):02x}:{os.minor(device):02x}:{inode}"):
            raise _refusal(path)


def _refusal(path: str) -> MigError:
    what = f"it has closed {path}, and would lose the lock that its mapping of that file still holds"
    return MigError(what, hint="try again when it has unmapped the file")


def _mapped(pids: Iterable[int]) -> dict[str, str]:
    """Return the paths of the mapped files, by their IDs in /proc/locks."""
    found: set[tuple[bytes, bytes, bytes]] = set()
    for pid in pids:
        with contextlib.suppress(FileNotFoundError, ProcessLookupError):  # it was killed
            found.update(_MAPPING.findall(procfs.read(f"/proc/{pid}/maps")))
    return {f"{device.decode()}:{inode.decode()}": os.fsdecode(path) for device, inode, path in found if _JVM_COUNTERS not in path}


def _read(path: str) -> list[_Lock]:
    """Return the granted flock and OFD locks in /proc/locks or an fdinfo file."""
    return [_Lock(kind, mode, int(pid), file, extent) for kind, mode, pid, file, extent in _LOCK.findall(os.fsdecode(procfs.read(path)))]


def _without_descriptor(locks: Counter[_Lock], pids: Iterable[int]) -> Counter[_Lock]:
    """Return ``locks`` less those of the open file descriptions for which ``pids`` have a descriptor."""
    left, seen = +locks, dict[_Lock, list[tuple[int, int]]]()
    for pid in map(procfs.live_thread, pids):
        if not left:
            break
        with contextlib.suppress(ProcessLookupError, PermissionError):  # it is exiting
            for fd in filelocks.descriptors(pid):
                with contextlib.suppress(OSError):  # closed meanwhile
                    for lock in _read(f"/proc/{pid}/fdinfo/{fd}"):
                        if lock in left and all(libc.kcmp(pid, p, libc.KCMP_FILE, fd, f) for p, f in seen.get(lock, ())):
                            seen.setdefault(lock, []).append((pid, fd))
                            left[lock] -= 1
        left = +left
    return left
