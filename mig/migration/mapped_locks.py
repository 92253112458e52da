"""Refuse to dump a tree whose lock is held only by a mapping. Without a descriptor, neither CRIU nor home can restore it.

The kernel does not show which mapping holds a lock. So each flock or OFD lock on a mapped file counts, unless the tree has its descriptor.
It causes a refusal if it is probably the tree's, and else a warning.
"""

from __future__ import annotations

import contextlib
import enum
import os
import re
import stat
import time
from collections import Counter
from collections.abc import Collection, Iterable
from typing import NamedTuple

from mig.errors import MigError
from mig.homefs.client.prefetch import is_homes
from mig.homefs.special.code_files import is_code
from mig.kernel import filelocks, libc, openers, process_scan, procfs
from mig.kernel import syscalls as sc
from mig.kernel.flock_passing import is_flocked

_JVM_COUNTERS = b"/hsperfdata_"
"""The JVM locks its file there in this way, only to detect a JVM with the same PID in another container."""
_MAPPING = re.compile(rb"^0*(\w+)-0*(\w+) \S+ \w+ (\w+:\w+) (\d+) +(/.*)", re.M)
_NEVER_LOCKED = (b"/dev/zero", b"/SYSV", b"/memfd:CRIUMFD")
"""Anonymous shared memory, and the code that CRIU maps during the dump."""
_INITIAL_PID_NAMESPACE = 0xEFFFFFFC
_PROBE_PAUSES_S = (0.001, 0.004)
"""Seconds before each repetition of a probe that finds a flock, which may be the probe of another move."""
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


class _Found(enum.Enum):
    """The result of probing a file for locks."""

    NOTHING = enum.auto()
    FLOCK = enum.auto()
    UNKNOWN = enum.auto()


class _File(NamedTuple):
    """A mapped file. ``link`` is one of its entries in /proc/PID/map_files."""

    path: str
    link: str


def check_at_home(pids: Collection[int]) -> list[str]:
    """Raise :class:`MigError` if a mapping of this frozen tree probably holds a lock alone. Return a warning for each that may."""
    return _check_local(pids, _mapped(pids))


def check_on_host(pids: Collection[int], home_device: int) -> list[str]:
    """Like :func:`check_at_home`, for the files whose locks home does not keep: memfds and unlinked shared memory."""
    homes = _prefix(home_device)
    return _check_local(pids, {key: f for key, f in _mapped(pids).items() if f.path.endswith(" (deleted)") and not key.startswith(homes)})


def check(pids: Iterable[int], device: int, inodes: Collection[int]) -> None:
    """Raise :class:`MigError` if a process maps one of ``inodes``, the files of ``device`` with a lock for which it has no descriptor."""
    if paths := mapped_among(pids, device, inodes):
        raise _refusal(paths[0])


def mapped_among(pids: Iterable[int], device: int, inodes: Collection[int]) -> list[str]:
    """Return the paths of those ``inodes`` of ``device`` that a process maps."""
    mapped = _mapped(pids) if inodes else {}
    return [f.path for inode in inodes if (f := mapped.get(f"{_prefix(device)}{inode}"))]


def _prefix(device: int) -> str:
    return f"{os.major(device):02x}:{os.minor(device):02x}:"


def _check_local(pids: Collection[int], mapped: dict[str, _File]) -> list[str]:
    """Check the locks that this kernel keeps.

    Reading /proc/locks waits for an RCU grace period, which probes can save. But a probe could make another's non-blocking flock fail. So
    data files are probed only in a container, where /proc/locks omits a flock whose taker has exited or is outside.
    """
    is_container, programs = os.stat("/proc/self/ns/pid").st_ino != _INITIAL_PID_NAMESPACE, set(map(procfs.program, pids))
    found = {key: _probe(f.link) if is_container or not _is_data(f.path, programs) else _Found.UNKNOWN for key, f in mapped.items()}
    for pause_s in _PROBE_PAUSES_S:
        if flocked := [key for key in found if found[key] is _Found.FLOCK]:
            time.sleep(pause_s)
            found |= {key: _probe(mapped[key].link) for key in flocked}
    if not (files := {key for key in found if found[key] is not _Found.NOTHING}):
        return []
    listed = Counter(lock for lock in _read("/proc/locks") if lock.file in files)
    left = _without_descriptor(listed, pids)
    if left and (kept := _probably_own(listed, left, pids)):
        raise _refusal(mapped[kept.file].path)
    unsure = {lock.file for lock in left}
    if hidden := {key for key in files if found[key] is _Found.FLOCK} - {lock.file for lock in listed if lock.kind == "FLOCK"}:
        own = {libc.identity(f"/proc/{pid}/fd/{fd}") for pid in pids for fd, locks in filelocks.locked(pid) if "FLOCK" in locks}
        unsure |= {key for key in hidden if libc.identity(mapped[key].link) not in own}
    risk = "if its mapping holds that lock, it no longer does after a move or a restart from a checkpoint"
    return [f"it maps {mapped[key].path}, which has a lock that may be another process's; {risk}" for key in sorted(unsure)]


def _is_data(path: str, programs: Collection[str | None]) -> bool:
    """Return whether other processes may well open and lock the mapped file ``path``."""
    name = os.path.basename(path)
    return is_homes(path) and not (name.endswith(" (deleted)") or name in programs or is_code(os.fsencode(name), ()))


def _probe(link: str) -> _Found:
    try:
        if not stat.S_ISREG(os.stat(link).st_mode):  # opening a device may have effects
            return _Found.UNKNOWN
        fd = os.open(link, os.O_RDONLY | os.O_NONBLOCK | os.O_CLOEXEC)
        try:
            if openers.filesystem(fd) in openers.REMOTE:  # the lock would last for a round trip
                return _Found.UNKNOWN
            if is_flocked(fd):
                return _Found.FLOCK
            return _Found.NOTHING if sc.ofd_lock(fd, sc.F_OFD_GETLK, sc.F_WRLCK, 0, 0)[0] == sc.F_UNLCK else _Found.UNKNOWN
        finally:
            os.close(fd)
    except OSError:
        return _Found.UNKNOWN


def _probably_own(listed: Counter[_Lock], left: Collection[_Lock], pids: Collection[int]) -> _Lock | None:
    """Return one of the locks ``left`` that the tree has taken, or that it may have inherited and nobody has a descriptor for."""
    family = set(pids).union(*map(process_scan.ancestors, pids))
    suspects = {lock for lock in left if lock.taker in family or lock.taker < 0 or procfs.has_exited(lock.taker)}
    if own := {lock for lock in suspects if lock.taker in pids}:
        return min(own)
    for _ in range(_SEARCHES):
        suspects = set(_without_descriptor(Counter({lock: listed[lock] for lock in suspects}), process_scan.pids()))
        if not suspects:
            return None
        listed = listed & Counter(_read("/proc/locks"))
    return min(suspects)


def _refusal(path: str) -> MigError:
    what = f"it has closed {path}, and would lose the lock that its mapping of that file still holds"
    return MigError(what, hint="try again when it has unmapped the file")


def _mapped(pids: Iterable[int]) -> dict[str, _File]:
    """Return the mapped files, by their IDs in /proc/locks."""
    found: dict[tuple[bytes, bytes], tuple[bytes, int, bytes, bytes]] = {}
    for pid in pids:
        with contextlib.suppress(FileNotFoundError, ProcessLookupError):  # it was killed
            for start, end, device, inode, path in _MAPPING.findall(procfs.read(f"/proc/{pid}/maps")):
                found[device, inode] = path, pid, start, end
    return {
        f"{device.decode()}:{inode.decode()}": _File(os.fsdecode(path), f"/proc/{pid}/map_files/{start.decode()}-{end.decode()}")
        for (device, inode), (path, pid, start, end) in found.items()
        if _JVM_COUNTERS not in path and not path.startswith(_NEVER_LOCKED)
    }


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
