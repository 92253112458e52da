"""The lock requests of one mount.  Locks are taken in home's kernel, so the guest and processes at home exclude each other.

:mod:`mig.homefs.locks.flock` and :mod:`mig.homefs.locks.posix` implement the two kinds of lock; :mod:`mig.homefs.locks.handover` covers
moves.
"""

from __future__ import annotations

import contextlib
import errno
import os
import threading
import time
from collections import deque
from collections.abc import Callable, Sequence
from functools import partial

from mig import timeouts
from mig.homefs import protocol as p
from mig.homefs import threads
from mig.homefs.guest import Key
from mig.homefs.handles import HandleTable, OpenFile
from mig.homefs.locks.flock import Flocks
from mig.homefs.locks.handover import GuestLocks, Holder, OldLocks
from mig.homefs.locks.posix import LockRequest, RecordLocks
from mig.homefs.locks.ranges import WHOSE
from mig.homefs.locks.wait import Waiter
from mig.homefs.nodes import NodeTable
from mig.kernel import syscalls as sc
from mig.kernel.filelocks import length
from mig.model import HeldLock

CLOSING_S = 0.1
"""Seconds for which a non-blocking request retries when the conflicting file has just had a descriptor closed.  If that was the last
one, its RELEASE arrives a moment later.  A relay orders the two itself (``mig/relay/output_order.c``),
unless its kernel delays the RELEASE behind other background requests.
"""
Answer = Callable[[int], None]
Later = tuple[Callable[[], None], Callable[[], None]]
"""A blocking call that waits for a lock, and the cleanup function to run after it."""


class LockTable:
    """All locks and waiting requests of one mount.  ``dying`` tells whether the guest's cell is being killed (:mod:`.killed_cell`).

    ``on_close`` is called with each open file whose last close frees a lock.
    """

    def __init__(
        self, mount: str, nodes: NodeTable, handles: HandleTable, guest: GuestLocks, dying: Callable[[], bool],
        on_close: Callable[[OpenFile], None],
    ) -> None:  # fmt: skip
        self._mount, self._nodes, self._handles, self._guest, self._dying = mount, nodes, handles, guest, dying
        self._on_close = on_close
        self.closed = False
        self.stand_in = 0
        """The host's PID of the cell's process 1, which GETLK names for any holder outside the cell."""
        self._flocks = Flocks(handles, guest)
        self._records = RecordLocks(nodes, handles, guest)
        self._waiters: dict[int, Waiter] = {}  # by the request's unique number
        self._early: dict[int, float] = {}
        self._closing: set[int] = set()  # handles that got a FLUSH, and whose RELEASE may follow
        self.leaving = False
        """Whether this mount's guest is frozen and will resume elsewhere with these locks."""
        self._deferred: deque[Callable[[], None]] = deque()
        """The closes while :attr:`leaving`.  The original's death must not unlock the descriptions that its copy has inherited."""
        self._replaying = threading.Lock()
        guest.join(self)

    # -- requests ------------------------------------------------------------------------------------------------------------------

    def ask(self, node: int, body: memoryview, unique: int, answer: Answer, *, wait: bool) -> None:
        """SETLK and SETLKW: take, change or drop a lock; ``answer`` is called with 0 or an errno, perhaps later and in another thread."""
        fh, _, _, _, kind, pid, flags, _ = p.LK_IN.unpack_from(body)
        self._replay()
        try:
            with self._guest.lock:
                if flags & p.LK_FLOCK:
                    later = self._ask_flock(fh, pid, kind, wait=wait)
                else:
                    later = self._ask_record(self._request(node, body), wait=wait)
        except OSError as e:
            return answer(e.errno or errno.EIO)
        if later is None:
            return answer(0)
        self._wait(*later, unique, answer)

    def _request(self, node: int, body: memoryview | bytes) -> LockRequest:
        fh, owner, start, end, kind, pid, _, _ = p.LK_IN.unpack_from(body)
        return LockRequest(node, self._handles.owner(fh, owner), fh, pid, (kind, start, end))

    def _ask_flock(self, fh: int, pid: int, kind: int, *, wait: bool) -> Later | None:
        """Try a flock(2) request.  Returns None if it is done, or else the call that waits for the lock."""
        now = partial(self._flocks.set, fh, pid, kind)
        try:
            now()
        except BlockingIOError:
            key = self._handles.file(fh).key
            if wait:
                return self._flocks.waiting(fh, pid, kind)
            others = [h for h, f in self._flocks.holders.items() if f.key == key and h != fh]
            if others and all(map(self._may_be_closed, others)):
                return self._retry_briefly(fh, now, lambda: True, CLOSING_S)
            raise
        self._closing.discard(fh)
        return None

    def _ask_record(self, a: LockRequest, *, wait: bool) -> Later | None:
        """Try a record lock request.  Returns None if it is done, or else the call that waits for the lock."""
        now = partial(self._records.set, a)
        try:
            now()
        except BlockingIOError:
            if wait:
                if self._records.deadlock(a):
                    raise OSError(errno.EDEADLK, "the other one waits for this one") from None
                return self._records.waiting(a)
            passing = partial(self._records.passing, a, self._may_be_closed)
            if passing():
                return self._retry_briefly(a.fh, now, passing, timeouts.GOING() if self._guest.originals else CLOSING_S)
            raise
        self._closing.discard(a.fh)
        return None

    def _may_be_closed(self, fh: int) -> bool:
        """Return whether the last descriptor of the open file ``fh`` may be closed, with its RELEASE still under way."""
        return fh in self._closing or ((f := self._handles.files.get(fh)) is not None and f.no_flush)

    def _stay_open(self, fh: int) -> None:
        """Record that the flushed handles of the same file as ``fh`` have other descriptors, because no RELEASE has followed."""
        with self._guest.lock:
            key, files = self._handles.file(fh).key, self._handles.files
            self._closing = {h for h in self._closing if (f := files.get(h)) is not None and f.key != key}

    def _retry_briefly(self, fh: int, now: Callable[[], None], passing: Callable[[], bool], seconds: float) -> Later:
        """Return a call that retries ``now`` for up to ``seconds``, while ``passing`` says that the conflict is transient."""
        until = time.monotonic() + seconds

        def again() -> None:
            time.sleep(0.002)
            with self._guest.lock:
                try:
                    now()
                except BlockingIOError:
                    if time.monotonic() < until and passing():
                        raise InterruptedError from None
                    self._stay_open(fh)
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

    def has_record_locks(self, node: int) -> bool:
        """Return whether any owner on this mount has or awaits a record lock on the file ``node``."""
        return self._records.has_owners(node)

    def is_interrupted(self, unique: int) -> bool:
        """Return whether an INTERRUPT has arrived for the request ``unique``, which does not wait for a lock."""
        return unique in self._early

    def is_closing(self, node: int, body: memoryview) -> bool:
        """Return whether the GETLK ``body`` conflicts only with locks of files whose RELEASE may be under way."""
        with self._guest.lock:
            a = self._request(node, body)
            return a.lock[1] != WHOSE and self._records.is_held_by(a, self._may_be_closed)

    def after_closing(self, node: int, body: memoryview, then: Callable[[], None]) -> None:
        """Call ``then`` when :meth:`is_closing` is false, or after :data:`CLOSING_S`.  Blocks."""
        until = time.monotonic() + CLOSING_S
        with contextlib.suppress(OSError):  # the mount has ended
            while self.is_closing(node, body):
                if time.monotonic() > until:
                    self._stay_open(self._request(node, body).fh)
                    break
                time.sleep(0.002)
        then()

    def test(self, node: int, body: memoryview) -> bytes:
        """Answer GETLK with the conflicting lock.  The host can show no PID of home, and programs take 0 for the absence of a lock."""
        fh, owner, start, end, kind, pid, _, _ = p.LK_IN.unpack_from(body)
        owner = self._handles.owner(fh, owner)
        with self._guest.lock:
            if start == WHOSE:
                self._records.open_files.add(owner)
                return p.LK_OUT.pack(fh, fh, sc.F_WRLCK, 0)
            (kind, start, end), pid = self._records.test(LockRequest(node, owner, fh, pid, (kind, start, end)))
        return p.LK_OUT.pack(start, end, kind, pid or self.stand_in)

    def flush(self, node: int, fh: int, owner: int, *, is_crius: bool) -> None:
        """FLUSH: the owner closed a descriptor of the file, which drops all its fcntl locks there."""
        if not self._records.owners and not self._flocks.holders:
            return
        self._close_or_defer(partial(self._flush, node, fh, self._handles.owner(fh, owner), is_crius=is_crius))

    def _flush(self, node: int, fh: int, owner: int, *, is_crius: bool) -> None:
        if (node, owner) in self._records.owners:
            self._keep_if_dying()
        with self._guest.lock:
            # CRIU takes the copy's locks before it closes what it has mapped files by
            if not (is_crius or self._guest.arriving) or self._records.is_by((node, owner), fh):
                self._records.flush((node, owner))
            if fh in self._flocks.holders or any(o.fh == fh for o in self._records.through(fh)):
                self._closing.add(fh)

    def release(self, fh: int) -> None:
        """RELEASE: the last descriptor of an open file is closed."""
        if not self._records.owners and not self._flocks.holders and not self._closing:
            return
        self._close_or_defer(partial(self._release, fh))

    def _release(self, fh: int) -> None:
        with self._guest.lock:
            frees = fh in self._flocks.holders or self._records.through(fh)
            is_locked = fh in self._flocks.holders or any(o.held for o in self._records.through(fh))
        if frees:
            self._keep_if_dying()
        if is_locked and not self.leaving and (closed := self._handles.files.get(fh)) is not None:
            self._on_close(closed)
        with self._guest.lock:
            self._records.release(fh)
            self._flocks.release(fh)
            self._closing.discard(fh)

    def _close_or_defer(self, close: Callable[[], None]) -> None:
        with self._guest.lock:
            if self.leaving:
                return self._deferred.append(close)
        close()

    def stay(self) -> None:
        """Undo :attr:`leaving`, because the move is aborted.  The deferred closes follow in a thread, as they may ask the keeper."""
        self.leaving = False
        if self._deferred:
            threads.start("closes", self._replay)

    def _replay(self) -> None:
        with self._replaying:
            while self._deferred:
                self._deferred.popleft()()

    def _keep_if_dying(self) -> None:
        """Keep all locks for the guest's restart if its cell is being killed.  During a move they are kept anyway."""
        if not self._guest.arriving and self._dying():
            with self._guest.lock:
                self._guest.keep_for_restart(self)
                if self.leaving:
                    self.forget()

    # -- delegation (mig.homefs.coherence.write_behind) ------------------------------------------------------------------------------

    def delegate(self, node: int, body: bytes, unique: int, is_alone: Callable[[int], bool]) -> bool:
        """Try to delegate a file's record locks to the owner of the SETLK ``body``, if ``is_alone`` is true of its handle."""
        a = self._request(node, body)
        with self._guest.lock:  # so that a recall either finds the delegation or prevents it
            return not self._guest.arriving and is_alone(a.fh) and self._records.delegate(a, unique)

    def set_delegated(self, node: int, body: memoryview, become_root: Callable[[], None]) -> None:
        """Execute a SETLK or SETLKW that the host has answered.  Raises ``OSError`` if that is not possible."""
        with self._guest.lock:
            self._records.set_delegated(self._request(node, body), become_root)

    def return_delegation(self, unique: int) -> None:
        """RETURN_LOCKS: the host no longer uses the delegation that the request ``unique`` obtained."""
        with self._guest.lock:
            self._records.end_delegation(unique=unique)

    def on_return(self, key: Key, call: Callable[[], None]) -> bool:
        """Run ``call`` when the locks of the file ``key`` are no longer delegated.  Returns False, and does nothing, if they are not."""
        with self._guest.lock:
            return self._records.on_return(key, call)

    # -- the table, and the end ------------------------------------------------------------------------------------------------------

    def held(self) -> list[HeldLock]:
        """Return all locks held on this mount."""
        with self._guest.lock:
            rows = [self._of(h, "flock", 0, fh) for fh, h in self._flocks.holders.items()]
            for o in self._records.owners.values():
                rows.append(self._of(o, "ofd" if o.who[1] in self._records.open_files else "posix", o.who[1], o.fh))
        return [r for some in rows for r in some]

    def _of(self, h: Holder, kind: str, owner: int, fh: int) -> list[HeldLock]:
        shown = self._nodes.shown(h.key)
        rows = [
            HeldLock(
                kind=kind, type="write" if k else "read", dev=h.key[0], ino=h.key[1], start=start, len=length(start, end), owner=owner,
                fh=fh, pid=h.pid, mount=self._mount, shown=shown, at=[os.getpid(), h.fd],
            )
            for k, start, end in h.held
        ]  # fmt: skip
        for row in rows:
            if h.thread:
                row["thread"] = h.thread.lend()
        return rows

    def old_locks(self) -> Sequence[OldLocks]:
        """Return a snapshot of the locks for the guest's copy to inherit."""
        self._records.end_delegation()
        holders = [*self._flocks.holders.values(), *self._records.owners.values()]
        return [OldLocks.of(h) for h in holders if h.held]

    def drop(self) -> None:
        """Release all locks."""
        self._records.drop()
        self._flocks.drop()

    def forget(self) -> None:
        """Forget this mount's locks without unlocking them: the guest's next mount inherits them."""
        self._records.forget()
        self._flocks.forget()

    def close(self) -> None:
        """Cancel all waiting requests and release all locks, unless the guest has taken them to its next mount."""
        with self._guest.lock:
            waiters = list(self._waiters.values())
        for w in waiters:
            w.cancel()
        with self._guest.lock:
            self.forget() if self.leaving else self.drop()
            self._guest.leave(self)
            self.closed = True
