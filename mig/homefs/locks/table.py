"""File locks of one mount, held at home: they are home's kernel's, and keep out home's processes and the other way round.

What the two kinds of locks are at home is told by :mod:`mig.homefs.locks.flock` and :mod:`mig.homefs.locks.posix`, what becomes of them
in a move by
:mod:`mig.homefs.locks.handover`.  Here are the requests, those that wait among them.
"""

from __future__ import annotations

import errno
import os
import time
from collections.abc import Callable, Sequence
from functools import partial

from mig import timeouts
from mig.homefs import protocol as p
from mig.homefs.handles import HandleTable
from mig.homefs.locks.flock import Flocks
from mig.homefs.locks.handover import GuestLocks, Holder, OldLocks, length
from mig.homefs.locks.posix import Asked, Records
from mig.homefs.locks.ranges import WHOSE
from mig.homefs.locks.wait import Waiter
from mig.homefs.nodes import NodeTable
from mig.kernel import syscalls as sc
from mig.model import HeldLock

CLOSING_S = 0.1
"""How long who must not wait for a lock waits all the same where an open file of the guest has it, of which a descriptor was just closed:
if it was the last one, that is told a moment later."""
Answer = Callable[[int], None]
Later = tuple[Callable[[], None], Callable[[], None]]
"""The call that waits for a lock, and what is to be done after it, however it ended."""


class LockTable:
    """All locks and waiting requests of one mount.  ``dying``: see :mod:`mig.homefs.locks.killed_cell`."""

    def __init__(self, mount: str, nodes: NodeTable, handles: HandleTable, guest: GuestLocks, dying: Callable[[], bool]) -> None:
        self._mount, self._nodes, self._handles, self._guest, self._dying = mount, nodes, handles, guest, dying
        self.closed = False
        self._flocks = Flocks(handles, guest)
        self._records = Records(nodes, handles, guest)
        self._waiters: dict[int, Waiter] = {}  # by the request's unique number
        self._early: dict[int, float] = {}
        self._closing: set[int] = set()  # handles of which a descriptor was closed: perhaps the last one, which is told later
        self.leaving = False
        """The guest stands frozen and is to go on elsewhere."""
        guest.join(self)

    # -- requests ------------------------------------------------------------------------------------------------------------------

    def ask(self, node: int, body: memoryview, unique: int, answer: Answer, *, wait: bool) -> None:
        """SETLK and SETLKW: take, change or drop a lock; ``answer`` is called with 0 or an errno, perhaps later and in another thread."""
        fh, owner, start, end, kind, pid, flags, _ = p.LK_IN.unpack_from(body)
        try:
            with self._guest.lock:
                if flags & p.LK_FLOCK:
                    later = self._ask_flock(fh, pid, kind, wait=wait)
                else:
                    later = self._ask_record(Asked(node, self._handles.owner(fh, owner), fh, pid, (kind, start, end)), wait=wait)
        except OSError as e:
            return answer(e.errno or errno.EIO)
        if later is None:
            return answer(0)
        self._wait(*later, unique, answer)

    def _ask_flock(self, fh: int, pid: int, kind: int, *, wait: bool) -> Later | None:
        """None when it is done."""
        now = partial(self._flocks.set, fh, pid, kind)
        try:
            now()
        except BlockingIOError:
            key = self._handles.file(fh).key
            if wait:
                return self._flocks.waiting(fh, pid, kind)
            others = [h for h, f in self._flocks.holders.items() if f.key == key and h != fh]
            if others and self._closing.issuperset(others):
                return self._for_a_moment(now, lambda: True, CLOSING_S)
            raise
        self._closing.discard(fh)
        return None

    def _ask_record(self, a: Asked, *, wait: bool) -> Later | None:
        """As :meth:`_ask_flock`."""
        now = partial(self._records.set, a)
        try:
            now()
        except BlockingIOError:
            if wait:
                if self._records.deadlock(a):
                    raise OSError(errno.EDEADLK, "the other one waits for this one") from None
                return self._records.waiting(a)
            passing = partial(self._records.passing, a, self._closing.__contains__)
            if passing():
                return self._for_a_moment(now, passing, timeouts.GOING() if self._guest.originals else CLOSING_S)
            raise
        self._closing.discard(a.fh)
        return None

    def _for_a_moment(self, now: Callable[[], None], passing: Callable[[], bool], seconds: float) -> Later:
        """Try again while who is in the way is just going."""
        until = time.monotonic() + seconds

        def again() -> None:
            time.sleep(0.002)
            with self._guest.lock:
                try:
                    now()
                except BlockingIOError:
                    if time.monotonic() < until and passing():
                        raise InterruptedError from None
                    self._closing.clear()  # they have other descriptors
                    raise

        return again, lambda: None

    def _wait(self, call: Callable[[], None], done: Callable[[], None], unique: int, answer: Answer) -> None:
        def end(error: int) -> None:
            done()
            with self._guest.lock:
                self._waiters.pop(unique, None)
            answer(error)

        waiter = Waiter(call, end)
        with self._guest.lock:
            now = time.monotonic()
            self._early = {u: t for u, t in self._early.items() if now - t < timeouts.INTERRUPT()}
            interrupted = self._early.pop(unique, None) is not None
            self._waiters[unique] = waiter
        waiter.start()
        if interrupted:
            waiter.cancel()

    def interrupt(self, unique: int) -> None:
        """INTERRUPT: the host no longer wants to wait for the request ``unique``."""
        with self._guest.lock:
            waiter = self._waiters.get(unique)
            if waiter is None:
                self._early[unique] = time.monotonic()
        if waiter is not None:
            waiter.cancel()

    def test(self, node: int, body: memoryview) -> bytes:
        """GETLK: who would be in the way; a pid of home means nothing on the host and is given as 0."""
        fh, owner, start, end, kind, pid, _, _ = p.LK_IN.unpack_from(body)
        owner = self._handles.owner(fh, owner)
        with self._guest.lock:
            if start == WHOSE:
                self._records.open_files.add(owner)
                return p.LK_OUT.pack(fh, fh, sc.F_WRLCK, 0)
            (kind, start, end), pid = self._records.test(Asked(node, owner, fh, pid, (kind, start, end)))
        return p.LK_OUT.pack(start, end, kind, pid)

    def flush(self, node: int, fh: int, owner: int) -> None:
        """FLUSH: the owner closed a descriptor of the file, which drops all its fcntl locks there."""
        if not self._records.owners and not self._flocks.holders:
            return
        owner = self._handles.owner(fh, owner)
        if (node, owner) in self._records.owners:
            self._keep_if_dying()
        with self._guest.lock:
            # CRIU takes the copy's locks before it closes what it has mapped files by
            if not self._guest.arriving or self._records.is_by((node, owner), fh):
                self._records.flush((node, owner))
            if fh in self._flocks.holders or any(o.fh == fh for o in self._records.owners.values()):
                self._closing.add(fh)

    def release(self, fh: int) -> None:
        """RELEASE: the last descriptor of an open file is closed."""
        if not self._records.owners and not self._flocks.holders and not self._closing:
            return
        with self._guest.lock:
            frees = fh in self._flocks.holders or any(fh in (o.fh, o.by) for o in self._records.owners.values())
        if frees:
            self._keep_if_dying()
        with self._guest.lock:
            self._records.release(fh)
            self._flocks.release(fh)
            self._closing.discard(fh)

    def _keep_if_dying(self) -> None:
        """All its locks wait for the guest's next start then.  In a move they are held for its copy anyway."""
        if not self._guest.arriving and self._dying():
            with self._guest.lock:
                self._guest.outlive(self)
                if self.leaving:
                    self.forget()

    # -- the table, and the end ------------------------------------------------------------------------------------------------------

    def held(self) -> list[HeldLock]:
        """Every lock held."""
        with self._guest.lock:
            rows = [self._of(h, "flock", 0, fh) for fh, h in self._flocks.holders.items()]
            for o in self._records.owners.values():
                rows.append(self._of(o, "ofd" if o.who[1] in self._records.open_files else "posix", o.who[1], o.fh))
        return [r for some in rows for r in some]

    def _of(self, h: Holder, kind: str, owner: int, fh: int) -> list[HeldLock]:
        shown = self._nodes.shown(h.key)
        return [
            HeldLock(
                kind=kind, type="write" if k else "read", dev=h.key[0], ino=h.key[1], start=start, len=length(start, end), owner=owner,
                fh=fh, pid=h.pid, mount=self._mount, shown=shown, at=[os.getpid(), h.fd],
            )
            for k, start, end in h.held
        ]  # fmt: skip

    def old_locks(self) -> Sequence[OldLocks]:
        """What there is to be taken over by the guest's copy."""
        holders = [*self._flocks.holders.values(), *self._records.owners.values()]
        return [OldLocks.of(h) for h in holders if h.held]

    def drop(self) -> None:
        """Let go of everything."""
        self._records.drop()
        self._flocks.drop()

    def forget(self) -> None:
        """All of it is held for the guest's next mount."""
        self._records.forget()
        self._flocks.forget()

    def close(self) -> None:
        """The mount is gone: break off all that waits, drop all locks, unless the guest has gone on with them."""
        with self._guest.lock:
            waiters = list(self._waiters.values())
        for w in waiters:
            w.cancel()
        with self._guest.lock:
            self.forget() if self.leaving else self.drop()
            self._guest.leave(self)
            self.closed = True
