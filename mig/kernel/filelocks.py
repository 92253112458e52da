"""Read file locks from /proc, and hand a record lock to a new owner without letting a waiter in between."""

from __future__ import annotations

import contextlib
import fcntl
import os
import re
import stat
from collections.abc import Callable, Collection, Iterable, Iterator
from pathlib import Path
from typing import Protocol

from mig.kernel import libc, process_scan, procfs, syscalls

F_RDLCK, F_WRLCK, F_UNLCK = 0, 1, 2
LAST = (1 << 63) - 1
"""The last byte of a lock that reaches to the end of the file, wherever that is."""
Lock = tuple[int, int, int]
"""A byte-range lock: (F_RDLCK or F_WRLCK, first byte, last byte)."""
_LINE = re.compile(r"^lock:\s+\d+: (FLOCK|POSIX|OFDLCK)\s+\S+\s+(READ|WRITE)\s+\S+ \S+ (\d+) (\d+|EOF)$", re.M)
_WAITER = re.compile(r"-> (?:POSIX|OFDLCK)\s+\S+\s+(READ|WRITE)\s+(\S+) (\S+) (\d+) (\d+|EOF)$", re.M)


def length(start: int, end: int) -> int:
    """Return ``l_len`` of struct flock for an inclusive range; 0 means up to any end of file."""
    return 0 if end >= LAST else end - start + 1


def last(start: int, length: int) -> int:
    """Return the last byte of a range given as in struct flock."""
    return start + length - 1 if length else LAST


def held(pid: int | str, fd: int) -> dict[str, list[Lock]]:
    """Return the locks in a descriptor's fdinfo by kind. Raises ``FileNotFoundError`` if the process or descriptor is gone.

    FLOCK and OFDLCK locks belong to the open file description. POSIX locks are only those that the process took through it.
    """
    text = procfs.read(f"/proc/{pid}/fdinfo/{fd}").decode(errors="replace")
    out: dict[str, list[Lock]] = {}
    for kind, mode, start, end in _LINE.findall(text):
        out.setdefault(kind, []).append(_parse(mode, start, end))
    return out


def _parse(mode: str, start: str, end: str) -> Lock:
    return F_WRLCK if mode == "WRITE" else F_RDLCK, int(start), LAST if end == "EOF" else int(end)


def descriptors(pid: int) -> list[int]:
    """Return the sorted descriptor numbers of ``pid``; empty if it has exited."""
    try:
        return sorted(int(fd) for fd in os.listdir(f"/proc/{pid}/fdinfo"))
    except FileNotFoundError:
        return []


def locked(pid: int) -> Iterator[tuple[int, dict[str, list[Lock]]]]:
    """Yield each descriptor of ``pid`` that has locks, with the result of :func:`held`."""
    for fd in descriptors(pid):
        with contextlib.suppress(FileNotFoundError):  # closed meanwhile
            if locks := held(pid, fd):
                yield fd, locks


def records(pid: int) -> dict[int, list[Lock]]:
    """Return the process's POSIX record locks in the order of their offsets, keyed by one descriptor per file, if possible readable."""
    by_file: dict[tuple[int, int], list[int]] = {}
    found = {fd: locks["POSIX"] for fd, locks in locked(pid) if "POSIX" in locks}
    for fd in sorted(found, key=lambda fd: may_read(pid, fd)):
        st = os.stat(f"/proc/{pid}/fd/{fd}")
        by_file.setdefault((st.st_dev, st.st_ino), []).append(fd)
    return {fds[-1]: sorted({lock for fd in fds for lock in found[fd]}, key=lambda lock: lock[1]) for fds in by_file.values()}


def may_read(pid: int | str, fd: int) -> bool:
    """Return whether the descriptor is open for reading, which a read lock requires."""
    return bool(os.lstat(f"/proc/{pid}/fd/{fd}").st_mode & stat.S_IRUSR)


def file_of(pid: int | str, fd: int) -> str:
    """Return the ID that /proc/locks uses for a locked descriptor's file, which may differ from stat(2)'s, or "" if it has no lock."""
    found = re.search(r"^lock:.* (\S+) \d+ \S+$", Path(f"/proc/{pid}/fdinfo/{fd}").read_text(), re.M)
    return found[1] if found else ""


def shown(kind: str) -> list[tuple[int, str, bool]]:
    """Return (pid, file, is waiting) for each /proc/locks entry of this ``kind``. The pid is -1 for OFD locks."""
    lines = (line.split() for line in Path("/proc/locks").read_text().splitlines())
    rows = [(w[1] == "->", w[2:] if w[1] == "->" else w[1:]) for w in lines]
    return [(int(w[3]), w[4], waits) for waits, w in rows if w[0] == kind]


def waiters() -> list[tuple[int, str, Lock]]:
    """Return the PID (-1: unknown), the file as in :func:`file_of`, and the wanted lock of each waiter for a record lock."""
    return [(int(pid), file, _parse(mode, start, end)) for mode, pid, file, start, end in _WAITER.findall(Path("/proc/locks").read_text())]


def is_exposed(lock: Lock, wanted: Lock, *, reads: bool) -> bool:
    """Return whether a waiter for ``wanted`` could get a part of ``lock`` during :func:`hand_over`. ``reads``: see :class:`LockHolder`.

    One of the two :func:`parts` is always write-locked, so a waiter that needs both is safe. So is a writer, if the other part is
    read-locked meanwhile.
    """
    (kind, start, end), (mode, low, high) = lock, wanted
    needs_both = start < end and low <= start < high
    return kind == F_WRLCK and low <= end and start <= high and not needs_both and (mode == F_RDLCK or not reads)


def has_records(pids: Iterable[int]) -> bool:
    """Return whether any of these processes holds a byte-range lock (POSIX or OFD)."""
    return any(locks.keys() - {"FLOCK"} for p in pids for _, locks in locked(p))


def elsewhere(fds: Collection[int], but: Collection[int]) -> set[int]:
    """Return those of our ``fds`` whose open file description another process, apart from ``but``, also has.

    This is one pass over /proc, about 10 ms on a desktop, and needs root.
    """
    return set(holders(fds, but))


def holders(fds: Collection[int], but: Collection[int]) -> dict[int, tuple[int, int]]:
    """Return the PID and descriptor of one other holder for each of ``fds`` that has one; see :func:`elsewhere`."""
    me, out = os.getpid(), dict[int, tuple[int, int]]()
    by_target: dict[str, list[int]] = {}
    for fd in fds:
        by_target.setdefault(procfs.readlink(f"/proc/self/fd/{fd}"), []).append(fd)
    for pid in process_scan.pids({me, *but}) if fds else ():
        its = procfs.targets([pid]).get(pid, {})
        out |= {fd: (pid, theirs) for theirs, target in its.items() for fd in by_target.get(target, ()) if is_shared(fd, pid, theirs)}
    return out


def is_shared(ours: int, pid: int, theirs: int) -> bool:
    """Return whether the descriptor ``theirs`` of ``pid`` exists and has the same open file description as ``ours``."""
    try:
        return libc.kcmp(os.getpid(), procfs.live_thread(pid), libc.KCMP_FILE, ours, theirs) == 0
    except OSError:
        return False


def unlock(fd: int) -> None:
    """Release the flock(2) lock and all OFD locks of the description ``fd``."""
    syscalls.flock(fd, fcntl.LOCK_UN)
    syscalls.ofd_lock(fd, syscalls.F_OFD_SETLK, F_UNLCK, 0, 0)


def in_turn(lock: Lock) -> list[Lock]:
    """Return the sequence of locks that the new owner must request while the old one runs :func:`hand_over`."""
    return [(kind, start, end) for strongest, start, end in parts(lock) for kind in range(strongest + 1)]


class LockHolder(Protocol):
    """The current holder of a lock in :func:`hand_over`. ``reads`` says whether it can take read locks (:func:`may_read`)."""

    @property
    def reads(self) -> bool: ...

    def set(self, lock: Lock) -> None:
        """Take, change or release (F_UNLCK) a lock."""

    def free(self, lock: Lock) -> bool:
        """Return whether no other owner holds a conflicting lock."""


def hand_over(hand: LockHolder, lock: Lock) -> Iterator[None]:
    """Release a lock step by step to a new owner that requests it :func:`in_turn`. Yields whenever it has to wait for that owner.

    A waiter for the whole range cannot get in, because the range is never entirely free: it passes in two parts, and each part is
    downgraded to a read lock in between, if possible, which both sides can hold.
    """
    for kind, start, end in parts(lock):
        if kind == F_WRLCK and hand.reads:
            hand.set((F_RDLCK, start, end))
        while (kind == F_RDLCK or hand.reads) and hand.free((F_WRLCK, start, end)):
            yield
        hand.set((F_UNLCK, start, end))
        while kind == F_WRLCK and hand.free((F_RDLCK, start, end)):
            yield


def pass_on(lock: Lock, old: Callable[[Lock], None], new: Callable[[Lock], None], *, reads: bool) -> None:
    """Transfer a lock like :func:`hand_over`, when this process can set the locks of both the ``old`` and the ``new`` owner."""
    for kind, start, end in parts(lock):
        if reads:
            old((F_RDLCK, start, end))
            new((F_RDLCK, start, end))
        old((F_UNLCK, start, end))
        new((kind, start, end))


def parts(lock: Lock) -> list[Lock]:
    """Split a lock into its first byte and the rest."""
    kind, start, end = lock
    return [lock] if start == end else [(kind, start, start), (kind, start + 1, end)]
