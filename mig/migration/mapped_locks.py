"""Refuse to dump a tree whose lock is held only by a mapping. Without a descriptor, neither CRIU nor home can restore it.

The kernel does not show which mapping holds a lock. So each flock or OFD lock on a mapped file counts, unless the tree has its descriptor.
It causes a refusal if it is probably the tree's, and else a warning.

Only taking a flock tests for one, and that could make another's non-blocking request fail. So the locks are read from /proc/locks.
"""

from __future__ import annotations

import contextlib
import os
import re
from collections import Counter
from collections.abc import Collection, Iterable
from typing import NamedTuple

from mig.errors import MigError
from mig.homefs.special.code_files import is_code
from mig.kernel import filelocks, libc, map_files, process_scan, procfs

_JVM_COUNTERS = b"/hsperfdata_"
"""The JVM locks its file there in this way, only to detect a JVM with the same PID in another container."""
_MAPPING = re.compile(rb"^0*(\w+)-0*(\w+) \S+ \w+ (\w+:\w+) (\d+) +(/.*)", re.M)
_NEVER_LOCKED = (b"/dev/zero", b"/SYSV", b"/memfd:CRIUMFD")
"""Anonymous shared memory, and the code that CRIU maps during the dump."""
_INITIAL_PID_NAMESPACE = 0xEFFFFFFC
_ROUTINE = re.compile(
    r"^/(usr/|opt/|etc/|var/cache/|memfd:|anon_hugepage|\[aio])"
    r"|^/dev/shm/(.*/)?sem\.|/objects/(pack|info)/|/(vader|sm)_segment\.|/pmix_dstor_"
)
"""Files that programs map and close without locking them: the system's, memory, semaphores, git's objects, and Open MPI's segments."""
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


class _File(NamedTuple):
    """A mapped file. ``links`` has one of its entries in /proc/PID/map_files for each process that maps it."""

    path: str
    links: dict[int, str]


def warm_up(pids: Collection[int], *, at_home: bool) -> None:
    """Keep a check that follows at once from waiting. Blocking.

    Reading /proc/locks waits for an RCU grace period (10 to 30 ms), unless another read has ended within the last one or two.
    """
    if at_home or any(f.path.endswith(" (deleted)") for f in mapped_files(pids).values()):
        with open("/proc/locks", "rb", buffering=0) as file:
            file.read(1)


def check_at_home(pids: Collection[int]) -> list[str]:
    """Raise :class:`MigError` if a mapping of this frozen tree probably holds a lock alone. Return a warning for each that may."""
    return _check_local(pids, mapped_files(pids))


def check_on_host(pids: Collection[int], home_device: int) -> list[str]:
    """Like :func:`check_at_home`, for the files whose locks home does not keep: memfds and unlinked shared memory."""
    homes = _prefix(home_device)
    deleted = {key: f for key, f in mapped_files(pids).items() if f.path.endswith(" (deleted)")}
    return _check_local(pids, {key: f for key, f in deleted.items() if not key.startswith(homes)})


def check(pids: Iterable[int], device: int, inodes: Collection[int]) -> None:
    """Raise :class:`MigError` if a process maps one of ``inodes``, the files of ``device`` with a lock for which it has no descriptor."""
    if paths := mapped_among(pids, device, inodes):
        raise _refusal(paths[0])


def mapped_among(pids: Iterable[int], device: int, inodes: Collection[int]) -> list[str]:
    """Return the paths of those ``inodes`` of ``device`` that a process maps."""
    mapped = mapped_files(pids) if inodes else {}
    return [f.path for inode in inodes if (f := mapped.get(f"{_prefix(device)}{inode}"))]


def _prefix(device: int) -> str:
    return f"{os.major(device):02x}:{os.minor(device):02x}:"


def _check_local(pids: Collection[int], mapped: dict[str, _File]) -> list[str]:
    """Check the locks that this kernel keeps."""
    if not mapped:
        return []
    listed = Counter(lock for lock in _read("/proc/locks") if lock.file in mapped)
    left = _without_descriptor(listed, pids)
    if left and (kept := _probably_own(listed, left, pids)):
        raise _refusal(mapped[kept.file].path)
    doubts = {lock.file: "which has a lock that may be another process's" for lock in left}
    if os.stat("/proc/self/ns/pid").st_ino != _INITIAL_PID_NAMESPACE:
        doubts = dict.fromkeys(_may_have_hidden_flock(pids, mapped), "on which this container could hide a flock") | doubts
    risk = "if its mapping holds that lock, it no longer does after a move or a restart from a checkpoint"
    warnings = []
    for doubt in sorted(set(doubts.values())):
        first, *more = sorted(mapped[key].path for key in doubts if doubts[key] == doubt)
        warnings.append(f"it maps {first}, {doubt}; {risk}" + f"; the same holds for {len(more)} more of its files" * bool(more))
    return warnings


def _may_have_hidden_flock(pids: Collection[int], mapped: dict[str, _File]) -> list[str]:
    """Return the data files that are mapped without a descriptor by a process that has outlived a relative.

    In a container, /proc/locks omits a flock whose taker has exited.
    """
    programs, survivors = set(map(procfs.program, pids)), set(filter(_has_outlived_relative, pids))
    links = {(key, link) for key, f in mapped.items() for pid, link in f.links.items() if pid in survivors and _is_data(f.path, programs)}
    paths = {mapped[key].path for key, _ in links}
    targets = procfs.targets(pids) if links else {}
    opened = {_open_file(f"/proc/{procfs.live_thread(p)}/fd/{fd}") for p, its in targets.items() for fd in its if its[fd] in paths}
    return [key for key, link in links if _open_file(link) not in {None, *opened}]


def _has_outlived_relative(pid: int) -> bool:
    """Return whether the process has waited for a child, as for flock(1), or is an orphaned fork, as a daemon is."""
    with contextlib.suppress(ProcessLookupError):
        stat = procfs.stat(pid)
        return stat.cminflt > 0 or (stat.is_fork and procfs.inner(stat.ppid) == 1)
    return False


def _is_data(path: str, programs: Collection[str | None]) -> bool:
    name = os.path.basename(path).removesuffix(" (deleted)")
    return not (name in programs or is_code(os.fsencode(name), ()) or _ROUTINE.search(path))


def _open_file(link: str) -> tuple[tuple[int, int], int] | None:
    """Return the file behind a link in /proc/PID and its access mode, or None if the process was killed."""
    with contextlib.suppress(FileNotFoundError, ProcessLookupError):
        return libc.identity(link), map_files.mode(link)
    return None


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


def mapped_files(pids: Iterable[int]) -> dict[str, _File]:
    """Return the mapped files, by their IDs in /proc/locks."""
    found: dict[str, _File] = {}
    for pid in pids:
        with contextlib.suppress(FileNotFoundError, ProcessLookupError):  # it was killed
            for start, end, device, inode, path in {m[2:4]: m for m in _MAPPING.findall(procfs.read(f"/proc/{pid}/maps"))}.values():
                if _JVM_COUNTERS not in path and not path.startswith(_NEVER_LOCKED):
                    file = found.setdefault(f"{device.decode()}:{inode.decode()}", _File(os.fsdecode(path), {}))
                    file.links[pid] = f"/proc/{pid}/map_files/{start.decode()}-{end.decode()}"
    return found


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
