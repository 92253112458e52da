"""File locks as /proc tells them."""

from __future__ import annotations

import contextlib
import os
import re
import stat
from collections.abc import Callable, Collection, Iterable, Iterator
from pathlib import Path
from typing import Protocol

from mig.kernel import libc, procfs

F_RDLCK, F_WRLCK, F_UNLCK = 0, 1, 2
LAST = (1 << 63) - 1
"""The last byte of a lock that reaches to the end of the file, wherever that is."""
Lock = tuple[int, int, int]
"""(F_RDLCK or F_WRLCK, first byte, last byte)"""
_LINE = re.compile(r"^lock:\s+\d+: (FLOCK|POSIX|OFDLCK)\s+\S+\s+(READ|WRITE)\s+\S+ \S+ (\d+) (\d+|EOF)$", re.M)
_WAITER = re.compile(r"-> (?:POSIX|OFDLCK)\s+\S+\s+(READ|WRITE)\s+(\S+) (\S+) (\d+) (\d+|EOF)$", re.M)


def held(pid: int | str, fd: int) -> dict[str, list[Lock]]:
    """What this descriptor shows: by kind (FLOCK, OFDLCK: of its open file description; POSIX: record locks of the process on that file).

    Raises ``FileNotFoundError`` when process or descriptor is gone.
    """
    text = procfs.read(f"/proc/{pid}/fdinfo/{fd}").decode(errors="replace")
    out: dict[str, list[Lock]] = {}
    for kind, mode, start, end in _LINE.findall(text):
        lock = (F_WRLCK if mode == "WRITE" else F_RDLCK, int(start), LAST if end == "EOF" else int(end))
        out.setdefault(kind, []).append(lock)
    return out


def descriptors(pid: int) -> list[int]:
    """The numbers of its descriptors; none when it has ended."""
    try:
        return sorted(int(fd) for fd in os.listdir(f"/proc/{pid}/fdinfo"))
    except FileNotFoundError:
        return []


def locked(pid: int) -> Iterator[tuple[int, dict[str, list[Lock]]]]:
    """Its descriptors that show locks, with what :func:`held` tells of each."""
    for fd in descriptors(pid):
        with contextlib.suppress(FileNotFoundError):  # closed meanwhile
            if locks := held(pid, fd):
                yield fd, locks


def records(pid: int) -> dict[int, list[Lock]]:
    """Record locks (fcntl) that the process itself has: one descriptor for each file, one that may read if there is any."""
    by_file: dict[tuple[int, int], int] = {}
    found = {fd: locks["POSIX"] for fd, locks in locked(pid) if "POSIX" in locks}
    for fd in sorted(found, key=lambda fd: may_read(pid, fd)):
        st = os.stat(f"/proc/{pid}/fd/{fd}")
        by_file[st.st_dev, st.st_ino] = fd
    return {fd: found[fd] for fd in by_file.values()}


def may_read(pid: int | str, fd: int) -> bool:
    """Whether the file was not opened for writing only: then it can have no lock for reading."""
    return bool(os.lstat(f"/proc/{pid}/fd/{fd}").st_mode & stat.S_IRUSR)


def file_of(pid: int | str, fd: int) -> str:
    """How :func:`waiting` names the file of a descriptor that shows locks, which is not always what stat(2) says; "" for others."""
    found = re.search(r"^lock:.* (\S+) \d+ \S+$", Path(f"/proc/{pid}/fdinfo/{fd}").read_text(), re.M)
    return found[1] if found else ""


def shown(kind: str, file: str = "") -> list[tuple[int, str, bool]]:
    """Who has such a lock, or waits for it, by /proc/locks: pid (-1: an open file), file, whether it waits.  Of all files, or one."""
    lines = (line.split() for line in Path("/proc/locks").read_text().splitlines())
    rows = [(w[1] == "->", w[2:] if w[1] == "->" else w[1:]) for w in lines]
    return [(int(w[3]), w[4], waits) for waits, w in rows if w[0] == kind and file in ("", w[4])]


def exposed_waiter(file: str, lock: Lock, *, reads: bool) -> int | None:
    """Return the PID (-1: unknown) of a waiter that could get a part of ``lock`` during :func:`hand_over`, or None.

    ``file`` is as :func:`file_of` returns it, ``reads`` as in :class:`Hand`. One of the two :func:`parts` is always write-locked, so a
    waiter that needs both is safe. So is a writer, if the other part is read-locked meanwhile.
    """
    kind, start, end = lock
    for mode, pid, name, first, last in _WAITER.findall(Path("/proc/locks").read_text()) if kind == F_WRLCK else ():
        low, high = int(first), LAST if last == "EOF" else int(last)
        needs_both = start < end and low <= start < high
        if name == file and low <= end and start <= high and not needs_both and (mode == "READ" or not reads):
            return int(pid)
    return None


def has_records(pids: Iterable[int]) -> bool:
    """Whether one of them has locks of parts of files."""
    return any(locks.keys() - {"FLOCK"} for p in pids for _, locks in locked(p))


def elsewhere(fds: Collection[int], but: Collection[int]) -> set[int]:
    """Those of our descriptors whose open file descriptions other processes have too, leaving out ``but``: one pass over /proc, some
    10 ms on a desktop.  Needs root's privileges."""
    me, out = os.getpid(), set[int]()
    by_target: dict[str, list[int]] = {}
    for fd in fds:
        by_target.setdefault(os.readlink(f"/proc/self/fd/{fd}"), []).append(fd)
    for pid in (int(name) for name in os.listdir("/proc") if fds and name.isdigit()):
        if pid == me or pid in but:
            continue
        with contextlib.suppress(OSError):  # it has ended, or closes something
            for theirs in os.listdir(f"/proc/{pid}/fd"):
                for fd in by_target.get(os.readlink(f"/proc/{pid}/fd/{theirs}"), ()):
                    if libc.kcmp(me, pid, libc.KCMP_FILE, fd, int(theirs)) == 0:
                        out.add(fd)
    return out


def in_turn(lock: Lock) -> list[Lock]:
    """What the heir of a lock asks for, one after the other, while its holder follows :func:`hand_over`."""
    return [(kind, start, end) for strongest, start, end in parts(lock) for kind in range(strongest + 1)]


class Hand(Protocol):
    """Whoever has a lock and gives it away.  ``reads``: he can have it for reading, see :func:`may_read`."""

    @property
    def reads(self) -> bool: ...

    def set(self, lock: Lock) -> None:
        """Take, change, or (F_UNLCK) let go."""

    def free(self, lock: Lock) -> bool:
        """Whether nobody else is in the way of such a lock."""


def hand_over(hand: Hand, lock: Lock) -> Iterator[None]:
    """Give up a lock to who asks for it :func:`in_turn`; each pause is a wait for him.

    Nobody who waits for all of it gets in between, because it is never free as a whole: it goes in two parts, and each part is, where that
    is possible, one for reading in between, which both sides can have.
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
    """As :func:`hand_over`, where both the holder's and the heir's locks are ours to set."""
    for kind, start, end in parts(lock):
        if reads:
            old((F_RDLCK, start, end))
            new((F_RDLCK, start, end))
        old((F_UNLCK, start, end))
        new((kind, start, end))


def parts(lock: Lock) -> list[Lock]:
    """The first byte and the rest."""
    kind, start, end = lock
    return [lock] if start == end else [(kind, start, start), (kind, start + 1, end)]
