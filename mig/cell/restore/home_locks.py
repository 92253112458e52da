"""Transfer a guest's locks from home's file server to its restored processes when it returns home.

Other processes may be waiting for these locks and must not get them in between. So the locks are transferred directly from duplicates of
the file server's open file descriptions, or from its threads that own them, after the commit and while the guest is still frozen.
"""

from __future__ import annotations

import contextlib
import errno
import logging
import os
import time
from collections.abc import Callable, Collection, Iterable, Iterator
from dataclasses import dataclass
from functools import partial
from typing import NoReturn

from mig import timeouts
from mig.criu import images, opened_paths
from mig.criu.images import FL_FLOCK, FL_POSIX
from mig.deputy import own_flock
from mig.deputy.release_locks import OwnLocks
from mig.deputy.remote_syscalls import injecting
from mig.errors import MigError
from mig.homefs.locks import handover
from mig.homefs.locks.owner_thread import Connection
from mig.kernel import as_owner, filelocks, libc, pidfd, procfs
from mig.kernel import syscalls as sc
from mig.kernel.filelocks import Lock
from mig.kernel.flock_passing import held_off, pass_flock
from mig.kernel.lock_watch import LockWatch, Place
from mig.kernel.ptrace import Tracee, TraceeDied
from mig.migration.home_locks import check_handover
from mig.model import HeldLock

log = logging.getLogger(__name__)

POLL_S = 0.0005


@dataclass(frozen=True)
class LockTransfer:
    """One lock to transfer. ``fd`` duplicates the file server's description that holds it; ``taker`` is the in-cell PID and descriptor.

    If a ``thread`` of the file server owns the lock, it does so through its descriptor ``thread_fd``.
    """

    fd: int
    lock: Lock
    flag: int
    taker: tuple[int, int]
    thread: Connection | None = None
    thread_fd: int = -1

    @property
    def place(self) -> Place:
        """The process or thread, and its descriptor, for which /proc shows the lock."""
        return (self.thread.tid, self.thread_fd) if self.thread else (os.getpid(), self.fd)

    def set(self, lock: Lock) -> None:
        """Downgrade or release a part of the record lock at the file server."""
        self.thread.set(lock) if self.thread else handover.take(self.fd, *lock)


class HomeLocks:
    """The locks that one returning guest takes over from the file server. Empty if created without arguments."""

    def __init__(self, img: str = "", rows: Collection[HeldLock] = (), owner: as_owner.Owner = None) -> None:
        """Match the file server's locks ``rows`` with those in the images ``img``, and remove them there so that CRIU skips them."""
        self._transfers: list[LockTransfer] = []
        self._threads: dict[int, tuple[Connection, int]] = {}  # by ID, with the descriptor that has its locks
        self._servers: set[int] = set()
        self.lost: list[str] = []
        """A sentence for each lock whose handover failed."""
        self.warning = ""
        """A sentence if the handover could not be watched."""
        if rows := [r for r in rows if "at" in r]:  # an older agent has let go of them
            self._match(img, list(rows), owner)

    def _match(self, img: str, rows: list[HeldLock], owner: as_owner.Owner) -> None:
        files, left = opened_paths.descriptors(img), list[images.Lock]()
        for e in images.locks(img):
            file = files.get((e.pid, e.fd))
            row = next((r for r in rows if file is not None and _same(r, e, file.name, owner)), None)
            if row is None:
                left.append(e)
                continue
            rows.remove(row)
            lock = (e.type, e.start, filelocks.last(e.start, e.length))
            self._transfers.append(LockTransfer(libc.pidfd_getfd(*row["at"]), lock, e.flag, (e.pid, e.fd), *self._thread(row)))
        try:
            check_handover((*p.place, p.lock) for p in self._transfers if p.flag != FL_FLOCK)
        except MigError:
            self.close()
            raise
        images.write_locks(img, left)
        for r in rows:
            log.warning("a lock of the guest's has no descriptor any more: %s", r)
            if thread := self._thread(r)[0]:  # CRIU may have to take another one of that file
                thread.set((sc.F_UNLCK, r["start"], filelocks.last(r["start"], r["len"])))
            else:
                with pidfd.borrowed(*r["at"]) as fd:
                    handover.release(fd, flock=r["kind"] == "flock")

    def _thread(self, row: HeldLock) -> tuple[Connection | None, int]:
        """Return the file server's thread that owns this lock, if there is one, and its descriptor."""
        if "thread" not in row:
            return None, -1
        server, (fd, tid) = row["at"][0], row["thread"]
        if tid not in self._threads:
            self._servers.add(server)
            self._threads[tid] = Connection.borrow(server, fd, tid), next(iter(filelocks.records(tid)), -1)
        return self._threads[tid]

    def __len__(self) -> int:
        return len(self._transfers)

    @property
    def inner(self) -> bool:
        """Whether :meth:`take_inside` has any locks to transfer."""
        return any(p.flag in (FL_POSIX, FL_FLOCK) for p in self._transfers)

    def take(self, pids: Iterable[int]) -> None:
        """Transfer the flock and OFD locks, which belong to open files. ``pids`` are the host PIDs of the frozen guest."""
        processes = self._by_process(pids)
        with contextlib.ExitStack() as stack:
            try:
                stack.enter_context(held_off([p.fd for p in self._transfers if p.flag == FL_FLOCK and p.lock[0] == sc.F_WRLCK]))
            except OSError as e:  # the move is committed, and a waiter that gets a lock is reported
                log.warning("the waiters for its flocks are not held off: %s", e)
            for pid, p in ((pid, p) for pid, mine in processes for p in mine if p.flag == FL_FLOCK):
                self._hand_over(p, partial(_transfer, p, pid))
        for pid, mine in processes:
            with self._watching(records := [p for p in mine if p.flag not in (FL_POSIX, FL_FLOCK)], pid):
                for p in records:
                    self._hand_over(p, partial(_transfer, p, pid))

    @contextlib.contextmanager
    def _watching(self, records: list[LockTransfer], pid: int) -> Iterator[None]:
        """Add to :attr:`lost` if another process gets a part of the write locks among ``records`` while they pass to ``pid``."""
        ours = {p.taker: p.place for p in records}
        watch = LockWatch([(*ours[p.taker], p.lock) for p in records], {pid, *self._servers})
        self.warning = self.warning or watch.failure
        try:
            yield
        finally:
            self.lost += watch.finish()

    def take_inside(self, pids: Iterable[int]) -> None:
        """Make each process take its POSIX locks itself, and retake its flocks so that it is listed as their owner.

        The processes must be frozen, and CRIU must have detached.
        """
        for pid, mine in self._by_process(pids):
            records, flocks = [p for p in mine if p.flag == FL_POSIX], [p for p in mine if p.flag == FL_FLOCK]
            if records or flocks:
                try:
                    with self._watching(records, pid), injecting(pid) as (thread, scratch):
                        for p in records:
                            self._hand_over(p, partial(_transfer_record, p, OwnLocks(thread, scratch, p.taker[1])))
                        self._name_owner(flocks, thread)
                except (OSError, TraceeDied) as e:
                    log.error("process %d %s: %s", pid, "has lost its record locks" if records else "is not named as owner of its locks", e)
                    if records:
                        self.lost.append(f"process {records[0].taker[0]} lost its record locks when it came home ({e})")

    def _name_owner(self, flocks: list[LockTransfer], thread: Tracee) -> None:
        passed = [p for p in flocks if not filelocks.is_shared(p.fd, thread.tid, p.taker[1])]  # the others never changed hands
        passed = [p for p in passed if "FLOCK" in filelocks.held(thread.tid, p.taker[1])]  # a FUSE server's locks are not listed
        try:
            if exclusive := [p.taker[1] for p in passed if p.lock[0] == sc.F_WRLCK]:
                own_flock.exclusive(thread, exclusive)
            for p in passed:
                if p.lock[0] != sc.F_WRLCK:
                    own_flock.shared(thread, p.taker[1], p.fd)
        except OSError as e:
            log.warning("process %d is not named as the owner of all its flocks: %s", thread.tid, e)
        for p in passed:
            self._hand_over(p, partial(_verify_flock, p, thread.tid))

    def _hand_over(self, p: LockTransfer, work: Callable[[], None]) -> None:
        try:
            work()
        except OSError as e:
            self.lost.append(f"descriptor {p.taker[1]} of process {p.taker[0]} lost its lock when it came home ({e.strerror})")
            log.error("%s", self.lost[-1])

    def _by_process(self, pids: Iterable[int]) -> list[tuple[int, list[LockTransfer]]]:
        here = [(pid, procfs.status(pid).nspid[-1]) for pid in pids] if self._transfers else []
        return [(pid, [p for p in self._transfers if p.taker[0] == inner]) for pid, inner in here]

    def close(self) -> None:
        """Close the duplicates of the file server's descriptions. Idempotent."""
        for p in self._transfers:
            os.close(p.fd)
        self._transfers.clear()
        while self._threads:
            self._threads.popitem()[1][0].requests.close()


def _transfer(p: LockTransfer, pid: int) -> None:
    theirs = libc.pidfd_getfd(pid, p.taker[1])
    try:
        if not p.thread and libc.kcmp(os.getpid(), os.getpid(), libc.KCMP_FILE, p.fd, theirs) == 0:
            return  # it shares this description with processes at home, and has got it back with its lock
        if p.flag != FL_FLOCK:
            both = filelocks.may_read("self", p.fd) and filelocks.may_read("self", theirs)
            filelocks.pass_on(p.lock, p.set, lambda k: handover.take(theirs, *k), reads=both)
        elif not pass_flock(p.fd, theirs, p.lock[0]):
            _regain_flock(p, theirs)
    finally:
        os.close(theirs)


def _verify_flock(p: LockTransfer, pid: int) -> None:
    if filelocks.held(pid, p.taker[1]).get("FLOCK") != [(p.lock[0], 0, filelocks.LAST)]:
        with pidfd.borrowed(pid, p.taker[1]) as theirs:
            _regain_flock(p, theirs)


def _regain_flock(p: LockTransfer, theirs: int) -> NoReturn:
    """Take a flock back from another process, and raise ``OSError`` even if that succeeds."""
    _wait_for(p, lambda: handover.take(theirs, *p.lock, flock=True))
    raise OSError(errno.EAGAIN, "it got the lock back a moment later")


def _transfer_record(p: LockTransfer, heir: OwnLocks) -> None:
    both = heir.reads and filelocks.may_read("self", p.fd)
    filelocks.pass_on(p.lock, p.set, lambda k: _wait_for(p, lambda: heir.set(k)), reads=both)


def _wait_for(p: LockTransfer, take: Callable[[], None]) -> None:
    """Retry ``take`` while another process holds the lock, up to a timeout."""
    deadline = 0.0
    while True:
        try:
            return take()
        except OSError as e:
            if e.errno not in (errno.EAGAIN, errno.EACCES) or 0 < deadline < time.monotonic():
                raise
        if not deadline:
            log.warning("another process took the lock of descriptor %d of %d: the guest stays frozen meanwhile", p.taker[1], p.taker[0])
            deadline = time.monotonic() + timeouts.LOCK_LOST()
        time.sleep(POLL_S)


def _same(row: HeldLock, e: images.Lock, path: str, owner: as_owner.Owner) -> bool:
    try:
        file = as_owner.if_denied(owner, os.stat, path)
    except OSError:
        return False  # deleted: the guest gets a copy of its own
    return (row["dev"], row["ino"], row["kind"] == "flock", row["type"] == "write", row["start"], row["len"]) == (
        file.st_dev, file.st_ino, e.flag == FL_FLOCK, e.type == sc.F_WRLCK, e.start, e.length,
    )  # fmt: skip
