"""Locks of a guest while it is between two places: they stay held at home without a gap, by the same open file description.

Where the guest comes from stands a frozen process (its original at home) or a mount whose guest is frozen.  What that holds is noted here
(:class:`OldLocks`), the copy's restore asks for the same locks, and the copy's owner of a lock takes the old description over as its heir.
So home's kernel sees no change, and nobody who waits for the lock gets in between.

Only the record locks (fcntl) of a frozen process at home belong to no description.  The copy is promised those, and gets them as soon as
the process lets go of them.
"""

from __future__ import annotations

import contextlib
import fcntl
import os
import threading
import time
from collections.abc import Collection, Iterable, Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass, field, replace
from typing import Protocol

from mig import timeouts
from mig.homefs.guest import Key
from mig.homefs.locks.ranges import WHOLE, without
from mig.kernel import filelocks, libc
from mig.kernel import syscalls as sc
from mig.kernel.filelocks import LAST, Lock

FLOCK = {sc.F_RDLCK: fcntl.LOCK_SH, sc.F_WRLCK: fcntl.LOCK_EX, sc.F_UNLCK: fcntl.LOCK_UN}


@dataclass(slots=True, eq=False)
class Holder:
    """Who in the guest has locks of a file (a process, or an open file), and what has them at home.

    ``fd``: our duplicate of a description.  ``old``: what it took over in the move that is under way.  ``shared``: others at home had the
    description too, and while they do, the guest's close does not unlock.
    """

    key: Key
    pid: int
    fd: int = -1
    flock: bool = False
    held: list[Lock] = field(default_factory=list)
    old: OldLocks | None = None
    shared: bool = False

    def let_go(self, guest: GuestLocks) -> None:
        """Of everything, by a close or an end."""
        if self.old is not None:
            self.old.heir = None  # the end of the move decides about it
        elif not (self.shared and guest.stays(self.fd)):
            release(self.fd, flock=self.flock)
        os.close(self.fd)


@dataclass(slots=True, eq=False)
class OldLocks:
    """What one description, or one frozen process, holds of a file for the guest, where it comes from.

    ``fd``: our duplicate of that description; -1 for a process.  ``shared``: as in :class:`Holder`.  ``promised``: what the copy
    has asked for of a process's locks.
    """

    key: Key
    flock: bool
    held: list[Lock]
    fd: int = -1
    shared: bool = False
    heir: Holder | None = None
    promised: list[Lock] = field(default_factory=list)

    @classmethod
    def of(cls, h: Holder) -> OldLocks:
        """What ``h`` has."""
        return cls(h.key, h.flock, list(h.held), os.dup(h.fd), h.shared)

    def unlock(self, ranges: Iterable[Lock]) -> None:
        """Let go of these."""
        for _, start, end in ranges:
            release(self.fd, start, end, flock=self.flock)

    def take_again(self) -> int:
        """Make sure that it holds what it held; returns how many locks somebody else has by now."""
        lost = 0
        for lock in self.held:
            try:
                take(self.fd, *lock, flock=self.flock)
            except BlockingIOError:
                lost += 1
        return lost


class Mount(Protocol):
    """The locks of one mount of the guest."""

    leaving: bool

    def old_locks(self) -> Sequence[OldLocks]: ...
    def drop(self) -> None: ...
    def forget(self) -> None: ...


class GuestLocks:
    """What the mounts of one guest share.  ``lock`` guards all their tables; nobody waits while he has it."""

    def __init__(self) -> None:
        self.lock = threading.RLock()
        self.originals: frozenset[int] = frozenset()
        """Processes at home whose record locks the guest's copy is promised."""
        self._mounts: list[Mount] = []
        self._old: list[OldLocks] = []
        self._left: list[OldLocks] = []
        """Of a mount that has ended by itself, whose guest may be started again."""
        self._ours: frozenset[int] = frozenset()
        """Processes at home that have the guest's descriptions in its name: what is left of its originals."""
        self._as_root = ThreadPoolExecutor(1)
        """Its thread is started by :meth:`arrived`, in the main thread, whose privileges those that serve a host have given up."""

    @property
    def arriving(self) -> bool:
        """Whether a copy of the guest takes over its locks."""
        return bool(self._old)

    def join(self, mount: Mount) -> None:
        """One more mount."""
        with self.lock:
            self._mounts.append(mount)

    def leave(self, mount: Mount) -> None:
        """It is gone; idempotent."""
        with self.lock, contextlib.suppress(ValueError):
            self._mounts.remove(mount)

    # -- the steps of a move --------------------------------------------------------------------------------------------------------

    def from_home(self, pids: Collection[int], *, locked: bool = True) -> None:
        """The guest leaves home, where these processes stand frozen; ``locked``: whether one of them holds a lock."""
        with self.lock:
            self._end()
            self.originals = frozenset(pids)
            self._ours |= self.originals
            self._old = list(_of_processes(pids)) if locked else []

    def from_mount(self) -> None:
        """The guest leaves the host on which it stands frozen.  Another mount waits for it, or its locks go to processes at home
        (:mod:`mig.cell.restore.home_locks`).  Where no mount has any, the guest has been stored since the last time, or its host is
        dead."""
        with self.lock:
            before, left = [replace(o, heir=None, promised=[]) for o in self._old if o.fd >= 0], self._left
            self._old, self._left, self.originals = [], [], frozenset()
            for m in self._mounts:
                if old := m.old_locks():
                    m.leaving = True
                    self._old += old
            if self._old:
                _close(before + left)
                return
            self._old = before + left
            for o in self._old:
                o.take_again()  # a copy that died may have let go of it

    def outlive(self, mount: Mount) -> None:
        """The mount has ended, and its host may be dead: the guest has its locks until it is started again, or :meth:`free`."""
        with self.lock:
            if mount in self._mounts and not mount.leaving and not self._old and (old := mount.old_locks()):
                mount.leaving = True
                self._left += old

    def free(self) -> None:
        """The guest lives, or will not be started again."""
        with self.lock:
            _close(self._left)
            self._left = []

    def arrived(self) -> None:
        """The copy is the guest: what it did not take over, or gave up meanwhile, is free."""
        # without an heir it has come home, where it may have got the very description back (mig.cell.restore.file_offsets)
        shared = self._elsewhere([o.fd for o in self._old if o.fd >= 0 and (self.originals or o.heir is None)])
        with self.lock:
            for o in self._old:
                o.shared |= o.fd in shared
                if o.heir is not None:
                    o.unlock(without(o.held, [(sc.F_WRLCK, s, e) for _, s, e in o.heir.held]))
                    o.heir.old, o.heir.shared = None, o.shared
                elif o.fd >= 0 and not o.shared:
                    o.unlock(o.held)
            for m in self._mounts[:]:
                if m.leaving:
                    m.forget()
                    self.leave(m)
            self._end()
            self.free()

    def given_up(self) -> int:
        """The copy will never run; returns how many locks others have taken that the guest had."""
        with self.lock:
            for m in self._mounts:
                if not m.leaving:
                    m.drop()
                m.leaving = False
            deadline = time.monotonic() + timeouts.LOCK_HOLDER()
            while (lost := sum(o.take_again() for o in self._old if o.fd >= 0)) and time.monotonic() < deadline:
                time.sleep(0.01)
            self._end()
            self.free()
            return lost

    def _end(self) -> None:
        _close(self._old)
        self._old, self.originals = [], frozenset()

    # -- descriptions that processes at home have as well --------------------------------------------------------------------------

    def stays(self, fd: int) -> bool:
        """Whether the lock of a description goes on when the guest has closed it, because somebody at home has it still."""
        return bool(self._elsewhere([fd]))

    def _elsewhere(self, fds: Collection[int]) -> set[int]:
        return self._as_root.submit(filelocks.elsewhere, fds, self._ours | {os.getppid()}).result() if fds else set()

    # -- what the copy's restore asks for ---------------------------------------------------------------------------------------------

    def inherit(self, lock: Lock, heir: Holder) -> None:
        """Give ``heir`` the description that has just this lock, if there is one; of several, the one with the fewest others."""
        found = [o for o in self._old if o.key == heir.key and o.flock == heir.flock and o.fd >= 0 and o.heir is None and lock in o.held]
        if found:
            old = min(found, key=lambda o: len(o.held))
            old.heir, heir.old, heir.fd = heir, old, os.dup(old.fd)

    def pass_over(self, key: Key, lock: Lock, fd: int) -> bool:
        """Whether an old description that another has taken over has this record lock, which goes to ``fd`` then."""
        for o in self._old:
            if o.key == key and not o.flock and o.fd >= 0 and lock in o.held and lock not in (o.heir.held if o.heir else []):
                pass_record(lock, o.fd, fd)
                return True
        return False

    def promise(self, key: Key, lock: Lock) -> bool:
        """Whether a frozen process at home has this lock, and nobody was promised it yet."""
        for o in self._old:
            if o.key == key and o.fd < 0 and lock in o.held and lock not in o.promised:
                o.promised.append(lock)
                return True
        return False


def _close(old: Iterable[OldLocks]) -> None:
    for o in old:
        if o.fd >= 0:
            os.close(o.fd)


def take(fd: int, kind: int, start: int, end: int, *, flock: bool = False, wait: bool = False) -> None:
    """Have the description hold this lock; raises ``BlockingIOError``, and ``InterruptedError`` when waiting."""
    if flock:
        sc.flock(fd, FLOCK[kind] | (0 if wait else fcntl.LOCK_NB))
    else:
        sc.ofd_lock(fd, sc.F_OFD_SETLKW if wait else sc.F_OFD_SETLK, kind, start, length(start, end))


def release(fd: int, start: int = 0, end: int = LAST, *, flock: bool = False) -> None:
    """Have it let go."""
    take(fd, sc.F_UNLCK, start, end, flock=flock)


def in_the_way(fd: int, lock: Lock) -> tuple[Lock, int]:
    """What home's kernel has against such a lock of the description, and the pid; (F_UNLCK, …) when nothing."""
    kind, start, size, pid = sc.ofd_lock(fd, sc.F_OFD_GETLK, lock[0], lock[1], length(*lock[1:]))
    return (kind, start, last(start, size)), pid


def pass_record(lock: Lock, old: int, new: int) -> None:
    """Have the description ``new`` hold a record lock that ``old`` has; see :func:`mig.kernel.filelocks.hand_over`."""
    both = filelocks.may_read("self", old) and filelocks.may_read("self", new)
    filelocks.pass_on(lock, lambda k: take(old, *k), lambda k: take(new, *k), reads=both)


def length(start: int, end: int) -> int:
    """As struct flock has it: 0 for all that follows."""
    return 0 if end >= LAST else end - start + 1


def last(start: int, length: int) -> int:
    """The last byte."""
    return start + length - 1 if length else LAST


def held(fd: int) -> list[Lock]:
    """The record locks of this description, as the kernel itself has them."""
    return filelocks.held("self", fd).get("OFDLCK", [])


def _of_processes(pids: Iterable[int]) -> Iterator[OldLocks]:
    """The locks of frozen processes.  A description that several descriptors have is told once, a process's record locks once a file."""
    me, found = os.getpid(), list[OldLocks]()
    for p in pids:
        records: dict[Key, list[Lock]] = {}
        for fd, locks in filelocks.locked(p):
            st = os.stat(f"/proc/{p}/fd/{fd}")
            key = (st.st_dev, st.st_ino)
            if "POSIX" in locks:
                records[key] = locks["POSIX"]
            for flock in (what == "FLOCK" for what in locks if what != "POSIX"):
                copy = libc.pidfd_getfd(p, fd)
                if any(o.flock == flock and libc.kcmp(me, me, libc.KCMP_FILE, o.fd, copy) == 0 for o in found):
                    os.close(copy)
                else:
                    found.append(OldLocks(key, flock, [(locks["FLOCK"][0][0], *WHOLE)] if flock else locks["OFDLCK"], copy))
        yield from (OldLocks(key, False, held) for key, held in records.items())
    yield from found
