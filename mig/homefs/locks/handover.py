"""Keep a guest's file locks held without a gap while it moves, by handing over their open file descriptions.

The source of a move is a frozen process at home or a mount whose guest is frozen.  Its locks are recorded as :class:`OldLocks`.  When
the restore requests the same locks, each new owner (the *heir*) takes over the old description.  Home's kernel sees no change, so no
waiter gets in between.  If a thread owns the locks (:mod:`.owner_thread`), it goes with the description.

After a restart the old locks are those of the guest's death, and the restore requests those of its checkpoint.  Where the two conflict,
the old ones are converted.

Only the POSIX record locks of a frozen process at home belong to no description.  They are *promised* to the restored copy, which
acquires them as soon as the process releases them.
"""

from __future__ import annotations

import contextlib
import fcntl
import os
import threading
import time
from collections.abc import Callable, Collection, Iterable, Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass, field, replace
from functools import partial
from typing import Protocol

from mig import timeouts
from mig.homefs.guest import Key
from mig.homefs.locks.killed_cell import describe_freed_locks
from mig.homefs.locks.owner_thread import OwnerThread
from mig.homefs.locks.ranges import WHOLE, conflict, without
from mig.kernel import filelocks, libc
from mig.kernel import syscalls as sc
from mig.kernel.filelocks import LAST, Lock, last, length
from mig.kernel.lock_watch import LockWatch, Place

FLOCK = {sc.F_RDLCK: fcntl.LOCK_SH, sc.F_WRLCK: fcntl.LOCK_EX, sc.F_UNLCK: fcntl.LOCK_UN}
KernelOwner = int | OwnerThread
"""What owns a lock in home's kernel: the description of a descriptor, or a thread."""


@dataclass(slots=True, eq=False)
class Holder:
    """A process or open file of the guest that holds locks on one file, and the description that holds them at home.

    ``fd`` is our duplicate of that description.  ``old``: the locks inherited in the current move.  ``shared``: processes at home had
    the description too, and while they do, the guest's close does not unlock.  ``thread`` owns the locks in place of the description.
    """

    key: Key
    pid: int
    fd: int = -1
    flock: bool = False
    held: list[Lock] = field(default_factory=list)
    old: OldLocks | None = None
    shared: bool = False
    thread: OwnerThread | None = None

    @property
    def owner(self) -> KernelOwner:
        """What owns these locks in home's kernel."""
        return self.thread or self.fd

    def release(self, guest: GuestLocks) -> None:
        """Release all locks of this holder and close its descriptor."""
        if self.old is not None:
            self.old.heir = None  # the end of the move decides about it
        elif self.thread.is_shared if self.thread else not (self.shared and guest.stays(self.fd)):
            release(self.owner, flock=self.flock)
        close(self)


@dataclass(slots=True, eq=False)
class OldLocks:
    """The locks that one description or frozen process holds on a file at the source of a move.

    ``fd`` is our duplicate of the description, or -1 for a process.  ``shared`` and ``thread``: as in :class:`Holder`.
    ``promised``: those of a process's locks that the copy has requested.
    """

    key: Key
    flock: bool
    held: list[Lock]
    fd: int = -1
    shared: bool = False
    thread: OwnerThread | None = None
    heir: Holder | None = None
    promised: list[Lock] = field(default_factory=list)

    @property
    def owner(self) -> KernelOwner:
        """What owns these locks in home's kernel."""
        return self.thread or self.fd

    @classmethod
    def of(cls, h: Holder) -> OldLocks:
        """Return a snapshot of the locks of ``h``, with a duplicate of its descriptor."""
        return cls(h.key, h.flock, list(h.held), os.dup(h.fd), h.shared, h.thread and h.thread.share())

    def unlock(self, ranges: Iterable[Lock]) -> None:
        """Unlock ``ranges`` on the old description."""
        for _, start, end in ranges:
            release(self.owner, start, end, flock=self.flock)

    def take_again(self) -> int:
        """Reacquire all recorded locks, and return how many of them another process has taken meanwhile."""
        lost = 0
        for lock in self.held:
            try:
                take(self.owner, *lock, flock=self.flock)
            except BlockingIOError:
                lost += 1
        return lost


class Warn(Protocol):
    """A callback that warns the guest's user; ``unreliable`` also turns the guest's exit status 0 into an error."""

    def __call__(self, text: str, *, unreliable: bool) -> None: ...


class MountLocks(Protocol):
    """The locks of one mount of the guest."""

    leaving: bool

    def old_locks(self) -> Sequence[OldLocks]: ...
    def stay(self) -> None: ...
    def drop(self) -> None: ...
    def forget(self) -> None: ...


class GuestLocks:
    """The lock state that all mounts of one guest share.  ``lock`` protects all their lock tables; no thread waits for a file lock while
    holding it.
    """

    def __init__(self, warn: Warn) -> None:
        self.warn = warn
        self._watches: list[LockWatch] = []
        self._watched: dict[Key, list[tuple[LockWatch, Place, list[Lock]]]] = {}  # with the original's descriptor and locks
        self.lock = threading.RLock()
        self.originals: frozenset[int] = frozenset()
        """Processes at home whose record locks the guest's copy is promised."""
        self.unconfirmed: set[object] = set()
        """The closes that may have been caused by the death of the guest's cell (:mod:`.killed_cell`)."""
        self._mounts: list[MountLocks] = []
        self._old: list[OldLocks] = []
        self._has_begun = False
        """Whether a handover has begun. Without one, the locks of all mounts are the guest's own, not a copy's."""
        self._is_source_gone = False
        """Whether no mount would hold the old locks if the move were aborted."""
        self._left: list[OldLocks] = []
        """Locks of a mount that ended unexpectedly, kept because its guest may be restarted."""
        self._ours: frozenset[int] = frozenset()
        """PIDs of the guest's former originals at home, which hold its descriptions on its behalf."""
        self._as_root = ThreadPoolExecutor(1)
        """A worker with root's privileges.  The main thread starts it, because request threads have dropped them."""

    @property
    def arriving(self) -> bool:
        """Whether a copy of the guest takes over its locks."""
        return bool(self._old)

    def join(self, mount: MountLocks) -> None:
        """Register the lock table of a new mount."""
        with self.lock:
            self._mounts.append(mount)

    def leave(self, mount: MountLocks) -> None:
        """Unregister the lock table of a mount.  Idempotent."""
        with self.lock, contextlib.suppress(ValueError):
            self._mounts.remove(mount)

    # -- the steps of a move --------------------------------------------------------------------------------------------------------

    def from_home(self, pids: Collection[int], *, locked: bool = True) -> None:
        """Begin a move from home by recording the locks of the frozen processes ``pids``.  ``locked``: whether any of them holds one."""
        with self.lock:
            self._end()
            self.originals, self._has_begun = frozenset(pids), True
            self._ours |= self.originals
            self._old = list(_of_processes(pids)) if locked else []
            for pid in pids if locked else ():
                self._watch(pid)
            if failure := next((watch.failure for watch in self._watches if watch.failure), ""):
                self.warn(failure, unreliable=False)

    def _watch(self, pid: int) -> None:
        records = filelocks.records(pid)
        self._watches.append(watch := LockWatch(((pid, fd, lock) for fd, locks in records.items() for lock in locks), [pid]))
        for fd, locks in records.items():
            self._watched.setdefault(libc.identity(f"/proc/{pid}/fd/{fd}"), []).append((watch, (pid, fd), locks))

    def before_release(self, key: Key, start: int = 0, end: int = LAST) -> None:
        """End the watches on a range that the guest is about to unlock or downgrade.  The caller must hold :attr:`lock`."""
        for watch, place, locks in self._watched.get(key, ()):
            if conflict(locks, sc.F_RDLCK, start, end):
                self._finish(watch, [place])

    def _finish(self, watch: LockWatch, places: list[Place] | None = None) -> None:
        for breach in watch.finish(places):
            self.warn(breach, unreliable=True)

    def _end_watches(self) -> None:
        self._watched.clear()
        while self._watches:
            self._finish(self._watches.pop())

    def from_mount(self) -> None:
        """Begin a move from a host by recording the locks of the guest's mounts.

        They go to another mount or to processes at home (:mod:`mig.cell.restore.home_locks`).  If no mount has locks, the guest was
        stored or its host died, and the locks recorded earlier are used.
        """
        with self.lock:
            self._end_watches()
            before, left = [replace(o, heir=None, promised=[]) for o in self._old if o.fd >= 0], self._left
            self._old, self._left, self.originals, self._has_begun = [], [], frozenset(), True
            for m in self._mounts:
                if old := m.old_locks():
                    m.leaving = True
                    self._old += _merge(old, self._old)
            self._is_source_gone = not self._old
            if self._old:
                _close(before + left)
                return
            self._old = before + left
            for o in self._old:
                o.take_again()  # a copy that died may have released the lock

    def keep_for_restart(self, mount: MountLocks) -> None:
        """Keep the locks of a mount whose host may be dead, until the guest is restarted or :meth:`free` is called."""
        with self.lock:
            self._is_source_gone |= mount in self._mounts and mount.leaving and self._has_begun
            if mount in self._mounts and not mount.leaving and not self._old and (old := mount.old_locks()):
                mount.leaving = True
                self._left += old

    def on_restart(self) -> None:
        """Warn if the guest's death may have freed a lock.  Its mounts must have ended."""
        if self.unconfirmed:
            self.unconfirmed.clear()
            self.warn(describe_freed_locks("its host did not answer when its files were closed"), unreliable=False)

    def free(self) -> None:
        """Release the locks that were kept for a restart, because the guest is running or will not be restarted."""
        with self.lock:
            _close(self._left)
            self._left = []

    def commit_move(self) -> None:
        """Commit the move: release the old locks that the copy did not inherit or has since unlocked."""
        # without an heir it has come home, where it may have got the very description back (mig.cell.restore.file_offsets)
        shared = self._elsewhere([o.fd for o in self._old if o.fd >= 0 and not o.thread and (self.originals or o.heir is None)])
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

    def abort_move(self) -> int:
        """Abort the move: drop the copy's locks and reacquire the source's.  Returns how many were lost to other processes.

        If the source's mount has ended, they are kept as by :meth:`keep_for_restart`.
        """
        with self.lock:
            if not self._has_begun:
                return 0
            for m in self._mounts:
                if not m.leaving:
                    m.drop()
            deadline = time.monotonic() + timeouts.LOCK_HOLDER()
            while (lost := sum(o.take_again() for o in self._old if o.fd >= 0)) and time.monotonic() < deadline:
                time.sleep(0.01)
            if lost:
                self.warn(f"other processes took {lost} of its file locks during a move that failed", unreliable=True)
            self.free()
            if self._is_source_gone:
                self._left, self._old = [replace(o, heir=None) for o in self._old], []
            self._end()
            for m in self._mounts:
                m.stay()
            return lost

    def _end(self) -> None:
        self._end_watches()
        _close(self._old)
        self._old, self.originals, self._has_begun, self._is_source_gone = [], frozenset(), False, False

    # -- descriptions that processes at home have as well --------------------------------------------------------------------------

    def start_worker(self) -> None:
        """Prepare :meth:`stays` for locks that the guest takes on a host.  Call this in the main thread."""
        with contextlib.suppress(RuntimeError):  # out of threads, so the move is about to fail
            self._as_root.submit(lambda: None)

    def stays(self, fd: int) -> bool:
        """Return whether a process at home still has the description ``fd``, so that its lock survives the guest's close."""
        return bool(self._elsewhere([fd]))

    def _elsewhere(self, fds: Collection[int]) -> set[int]:
        return self._as_root.submit(filelocks.elsewhere, fds, self._ours | {os.getppid()}).result() if fds else set()

    # -- what the copy's restore asks for ---------------------------------------------------------------------------------------------

    def inherit(self, lock: Lock, heir: Holder) -> None:
        """Give ``heir`` the old description that holds exactly ``lock``, if any; of several, the one with the fewest locks."""
        free = [o for o in self._old if o.key == heir.key and o.flock == heir.flock and o.fd >= 0 and o.heir is None]
        found = [o for o in free if lock in o.held]
        if not found and heir.flock and self._is_source_gone:
            found = [o for o in free if not o.shared and conflict(o.held, *lock)]
            for o in found[1:]:  # shared locks, of which the first becomes the exclusive one
                o.unlock(o.held)
        if found:
            old = min(found, key=lambda o: len(o.held))
            old.heir, heir.old, heir.fd, heir.thread = heir, old, os.dup(old.fd), old.thread and old.thread.share()

    def pass_over(self, key: Key, lock: Lock, new: KernelOwner) -> bool:
        """Transfer ``lock`` to ``new`` from an old description whose heir does not hold it.  Returns whether there was one."""
        for o in self._old:
            if o.key == key and not o.flock and o.fd >= 0 and lock in o.held and lock not in (o.heir.held if o.heir else []):
                pass_record(lock, o.owner, new)
                return True
        return False

    def convert(self, key: Key, lock: Lock, new: Holder) -> bool:
        """After a restart, give ``new`` the ranges of old locks that conflict with ``lock``.  Returns whether there were any."""
        kind, start, end = lock
        has_any = False
        for o in (o for o in self._old if self._is_source_gone and o.key == key and not o.flock and o.fd >= 0 and o.heir is not new):
            overlaps = [(k, max(s, start), min(e, end)) for k, s, e in o.held if conflict([(k, s, e)], *lock)]
            for _, s, e in without(overlaps, [(sc.F_WRLCK, s, e) for _, s, e in o.heir.held] if o.heir else []):
                has_any = True
                with contextlib.suppress(BlockingIOError):  # a further old reader has the range, and is next
                    pass_record((kind, s, e), o.owner, new.owner)
                o.unlock([(kind, s, e)])
        return has_any

    def promise(self, key: Key, lock: Lock) -> bool:
        """Promise ``lock`` to the copy if a frozen process at home holds it and it is not yet promised.  Returns whether it did."""
        for o in self._old:
            if o.key == key and o.fd < 0 and lock in o.held and lock not in o.promised:
                o.promised.append(lock)
                return True
        return False


def _merge(new: Iterable[OldLocks], known: Sequence[OldLocks]) -> list[OldLocks]:
    """Add to ``known`` the locks of ``new`` that are on the same descriptions, and return the other entries of ``new``.

    If a guest restarts in the middle of a move, two mounts hold each description.  An entry without an heir would unlock it at the commit.
    """
    me, others = os.getpid(), []
    for o in new:
        alike = (k for k in known if (k.key, k.flock, k.thread) == (o.key, o.flock, o.thread))
        if (same := next((k for k in alike if k.thread or libc.kcmp(me, me, libc.KCMP_FILE, k.fd, o.fd) == 0), None)) is None:
            others.append(o)
        else:
            same.held += [lock for lock in o.held if lock not in same.held]
            close(o)
    return others


def _close(old: Iterable[OldLocks]) -> None:
    for o in old:
        close(o)


def close(locks: Holder | OldLocks) -> None:
    """Give up the references to a description and thread, if there are any.  The last one releases the locks."""
    if locks.thread:
        locks.thread.close()
    if locks.fd >= 0:
        os.close(locks.fd)


def duplicate(owner: KernelOwner) -> tuple[KernelOwner, Callable[[], None]]:
    """Return another reference to ``owner``, and the function that gives it up."""
    if isinstance(owner, OwnerThread):
        return owner.share(), owner.close
    return (fd := os.dup(owner)), partial(os.close, fd)


def take(owner: KernelOwner, kind: int, start: int, end: int, *, flock: bool = False, wait: bool = False) -> None:
    """Acquire a lock for ``owner``.  Raises ``BlockingIOError`` on a conflict, or ``InterruptedError`` while waiting."""
    if isinstance(owner, OwnerThread):
        (owner.wait if wait else owner.set)((kind, start, end))
    elif flock:
        sc.flock(owner, FLOCK[kind] | (0 if wait else fcntl.LOCK_NB))
    else:
        sc.ofd_lock(owner, sc.F_OFD_SETLKW if wait else sc.F_OFD_SETLK, kind, start, length(start, end))


def release(owner: KernelOwner, start: int = 0, end: int = LAST, *, flock: bool = False) -> None:
    """Unlock a range of ``owner``, or with ``flock`` the whole file."""
    take(owner, sc.F_UNLCK, start, end, flock=flock)


def kernel_conflict(owner: KernelOwner, lock: Lock) -> tuple[Lock, int]:
    """Return the lock in home's kernel that conflicts with ``lock`` for ``owner``, and its PID; (F_UNLCK, …) if there is none."""
    if isinstance(owner, OwnerThread):
        return owner.test(lock)
    kind, start, size, pid = sc.ofd_lock(owner, sc.F_OFD_GETLK, lock[0], lock[1], length(*lock[1:]))
    return (kind, start, last(start, size)), pid


def pass_record(lock: Lock, old: KernelOwner, new: KernelOwner) -> None:
    """Transfer a record lock from ``old`` to ``new``; see :func:`mig.kernel.filelocks.hand_over`."""
    both = all(o.reads if isinstance(o, OwnerThread) else filelocks.may_read("self", o) for o in (old, new))
    filelocks.pass_on(lock, lambda k: take(old, *k), lambda k: take(new, *k), reads=both)


def held(owner: KernelOwner) -> list[Lock]:
    """Return the record locks that the kernel lists for ``owner``."""
    return owner.held() if isinstance(owner, OwnerThread) else filelocks.held("self", owner).get("OFDLCK", [])


def _of_processes(pids: Iterable[int]) -> Iterator[OldLocks]:
    """Yield the locks of frozen processes: once for each description, and once for each file on which a process has record locks."""
    me, found = os.getpid(), list[OldLocks]()
    for p in pids:
        records: dict[Key, list[Lock]] = {}
        for fd, locks in filelocks.locked(p):
            st = os.stat(f"/proc/{p}/fd/{fd}")
            key = (st.st_dev, st.st_ino)
            if "POSIX" in locks:
                records.setdefault(key, []).extend(locks["POSIX"])
            for flock in (what == "FLOCK" for what in locks if what != "POSIX"):
                copy = libc.pidfd_getfd(p, fd)
                if any(o.key == key and o.flock == flock and libc.kcmp(me, me, libc.KCMP_FILE, o.fd, copy) == 0 for o in found):
                    os.close(copy)
                else:
                    found.append(OldLocks(key, flock, [(locks["FLOCK"][0][0], *WHOLE)] if flock else locks["OFDLCK"], copy))
        yield from (OldLocks(key, False, held) for key, held in records.items())
    yield from found
