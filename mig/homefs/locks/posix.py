"""Record locks (fcntl) of one mount: each belongs to a process of the guest, or to one of its open files (F_OFD_SETLK).

Each such owner is a thread at home (:mod:`.owner_thread`), so that home's kernel arbitrates between them all, and between them and home's
own processes.  It uses the description by which the guest has the file open; only a second owner that shares the same one gets another.
Locks that are known to be OFD locks belong to the description itself.  For an inherited file, that is the one which processes at home have.
"""

from __future__ import annotations

import errno
import os
import time
from collections.abc import Callable, Iterator
from dataclasses import dataclass, field

from mig.homefs.guest import Key
from mig.homefs.handles import HandleTable
from mig.homefs.locks import handover
from mig.homefs.locks.handover import GuestLocks, Holder
from mig.homefs.locks.owner_thread import OwnerThread
from mig.homefs.locks.promise import Promise
from mig.homefs.locks.ranges import WHOLE, conflict, put, without, would_deadlock
from mig.homefs.nodes import NodeTable
from mig.kernel import as_owner, procfs
from mig.kernel import syscalls as sc
from mig.kernel.filelocks import Lock, may_read

Who = tuple[int, int]
"""A node id and a lock owner id, as the host's kernel sends them."""
_POLL_S = 0.01
"""Seconds between the attempts for an OFD lock that its thread cannot wait for, because the kernel takes that for a deadlock."""


@dataclass(slots=True)
class LockRequest:
    """A request for a record lock.  ``pid`` is in the keeper's PID namespace, and 0 for an unlock."""

    node: int
    owner: int
    fh: int
    pid: int
    lock: Lock

    @property
    def who(self) -> Who:
        """The node and lock owner of the request."""
        return self.node, self.owner


@dataclass(slots=True, eq=False)
class LockOwner(Holder):
    """One lock owner on one file.  ``fh`` is the handle of its last request; ``by`` is the handle whose description it uses, or 0 for a
    private one.
    """

    who: Who = (0, 0)
    fh: int = 0
    by: int = 0
    wanted: list[Lock] = field(default_factory=list)
    """Locks for which the owner's threads are waiting."""
    promise: Promise | None = None
    """The waiter for those locks in :attr:`held` that a frozen process at home has not released yet."""
    owed: bool = False
    """Whether some locks in :attr:`held` may be only promised, and not yet acquired in home's kernel."""
    is_inherited: bool = False
    """Whether processes at home may add locks to its description, so that it is kept until its file is closed."""


@dataclass(slots=True)
class Delegation:
    """The right of a host to answer the lock requests of ``owner`` itself.  ``unique`` names the request that obtained it."""

    owner: LockOwner
    unique: int
    on_end: list[Callable[[], None]] = field(default_factory=list)


class RecordLocks:
    """The record locks of one mount.  The caller must hold ``GuestLocks.lock``."""

    def __init__(self, nodes: NodeTable, handles: HandleTable, guest: GuestLocks) -> None:
        self._nodes, self._handles, self._guest = nodes, handles, guest
        self.owners: dict[Who, LockOwner] = {}
        self._by_node: dict[int, list[LockOwner]] = {}
        self._node_of: dict[int, int] = {}  # each open handle that has had a lock request
        self.open_files: set[int] = set()
        """Lock owners that are open files, as the guest's host has found out."""
        self._delegation: Delegation | None = None
        self._has_warned = False

    # -- requests ------------------------------------------------------------------------------------------------------------------

    def set(self, a: LockRequest) -> None:
        """Take, change or drop a lock; raises ``BlockingIOError`` when another owner or another process has it."""
        kind, start, end = a.lock
        self.end_delegation(a.node)
        if a.who not in self.owners and kind == sc.F_UNLCK and self._inherited(a) < 0:
            return
        self._check_renumbered(a)
        o = self._owner(a)
        if kind != sc.F_WRLCK:
            self._guest.before_release(o.key, start, end)
        elif self._extend_promise(o, a.lock):
            return
        self._cancel_promised(o)
        is_last = kind == sc.F_UNLCK and o.thread and not o.thread.is_shared and not put(o.held, *a.lock)
        try:
            if not is_last:  # else the thread's close unlocks, which saves an exchange with it
                self._take(o, a)
        except BlockingIOError:
            if not self._promised(o, a.lock):
                self._await_promised(o)
                self._tidy(o)
                raise
        o.held = put(o.held, kind, start, end)
        self._await_promised(o)
        self._tidy(o)

    def waiting(self, a: LockRequest) -> tuple[Callable[[], None], Callable[[], None]]:
        """Prepare to wait after :meth:`set` met a conflict.  Returns the blocking call and its cleanup function."""
        o = self._owner(a)
        self._assign_description(o, a)
        o.wanted.append(a.lock)
        owner, close = handover.duplicate(o.owner)  # it may release all its locks meanwhile
        is_process = self._is_process(o)

        def wait() -> None:
            try:
                handover.take(owner, *a.lock, wait=True)
            except OSError as e:
                if e.errno != errno.EDEADLK or is_process:
                    raise
                time.sleep(_POLL_S)
                raise InterruptedError from None
            with self._guest.lock:
                o.held = put(o.held, *a.lock)

        def done() -> None:
            close()
            with self._guest.lock:
                o.wanted.remove(a.lock)
                self._tidy(o)

        return wait, done

    def passing(self, a: LockRequest, closing: Callable[[int], bool]) -> bool:
        """Return whether the conflict is transient: it is with files that are being closed (``closing``, by handle) or with the guest's
        frozen original.
        """
        return self.is_held_by(a, closing) if any(self._others(a)) else self._blocker(a)[1] in self._guest.originals

    def is_held_by(self, a: LockRequest, handles: Callable[[int], bool]) -> bool:
        """Return whether the request conflicts with locks of the guest, and all of those were taken through such handles."""
        others = list(self._others(a))
        return bool(others) and all(o.fh != 0 and handles(o.fh) for o in others)

    def deadlock(self, a: LockRequest) -> bool:
        """Return whether waiting for this lock would deadlock.  As in the kernel, only locks of processes count, not OFD locks."""

        def waits_for(owner: int) -> Iterator[int]:
            for o in self.owners.values():
                if o.who[1] == owner and self._is_process(o):
                    for lock in o.wanted:
                        yield from (x.who[1] for x in self.owners.values() if x is not o and x.key == o.key and conflict(x.held, *lock))

        mine = [o for o in self.owners.values() if o.who[1] == a.owner]
        return all(self._is_process(o) for o in mine) and would_deadlock(a.owner, (o.who[1] for o in self._others(a)), waits_for)

    def test(self, a: LockRequest) -> tuple[Lock, int]:
        """Return the conflicting lock, or (F_UNLCK, …), and the PID of its owner if that belongs to the guest, else 0."""
        self.end_delegation(a.node)
        for o in self._others(a):
            if (lock := conflict(o.held, *a.lock)) is not None:
                return lock, o.pid
        (kind, start, end), pid = self._blocker(a)
        return (sc.F_UNLCK if pid in self._guest.originals else kind, start, end), 0

    def is_by(self, who: Who, fh: int) -> bool:
        """Return whether the owner ``who`` made its last lock request through the handle ``fh``."""
        return who in self.owners and self.owners[who].fh == fh

    def has_owners(self, node: int) -> bool:
        """Return whether any owner has or awaits a lock on the file ``node``.  Needs no lock."""
        return node in self._by_node

    def through(self, fh: int) -> list[LockOwner]:
        """Return the owners that made their last request through the handle ``fh``, or use its description."""
        return [o for o in self._by_node.get(self._node_of.get(fh, 0), ()) if fh in (o.fh, o.by)]

    def flush(self, who: Who) -> None:
        """The owner closed a descriptor of the file, which drops all its locks there."""
        self.end_delegation(who[0])
        if (o := self.owners.get(who)) is not None:
            self._unlock_all(o)

    def release(self, fh: int) -> None:
        """Release the locks taken through ``fh`` on its last close.  These are OFD locks, which no FLUSH releases."""
        for o in self.through(fh):
            self._unlock_all(o)
        self._node_of.pop(fh, None)

    def drop(self) -> None:
        """Release all locks."""
        for o in list(self.owners.values()):
            self._unlock_all(o)

    def forget(self) -> None:
        """Forget all locks without unlocking them: the guest's next mount inherits them."""
        self.end_delegation()
        for o in self.owners.values():
            self._cancel_promised(o)
            handover.close(o)
        self.owners.clear()
        self._by_node.clear()
        self._node_of.clear()

    # -- delegation ------------------------------------------------------------------------------------------------------------------

    def delegate(self, a: LockRequest, unique: int) -> bool:
        """Delegate the file's locks to the owner of ``a``, in place of any earlier delegation.  Returns False if others have locks on it.

        Home's kernel holds a write lock on the whole file meanwhile, so the owner's requests cannot fail, even if a process at home
        opens the file while the host is unreachable.  Any other use of the file's locks on this mount ends the delegation.
        """
        self.end_delegation()
        o = self.owners.get(a.who)
        if o is None or o.by != a.fh or o.owed or o.wanted or len(self._by_node[a.node]) > 1:
            return False
        try:
            handover.take(o.owner, sc.F_WRLCK, *WHOLE)
        except OSError:
            return False
        self._delegation = Delegation(o, unique)
        return True

    def set_delegated(self, a: LockRequest, become_root: Callable[[], None]) -> None:
        """Record a request that the host has answered.  If its delegation has ended, that needs root's credentials."""
        if self._delegation is None or (o := self._delegation.owner).who != a.who:
            become_root()
            return self.set(a)
        o.held, o.pid = put(o.held, *a.lock), a.pid or o.pid

    def end_delegation(self, node: int | None = None, unique: int | None = None) -> None:
        """End the delegation, if it matches the given arguments, and reduce the lock in home's kernel to those that the owner holds."""
        d = self._delegation
        if d is None or node not in (None, d.owner.who[0]) or unique not in (None, d.unique):
            return
        self._delegation, o = None, d.owner
        for _, start, end in without([(sc.F_RDLCK, *WHOLE)], o.held):
            handover.release(o.owner, start, end)
        for lock in o.held:
            handover.take(o.owner, *lock)
        self._tidy(o)
        for call in d.on_end:
            call()

    def on_return(self, key: Key, call: Callable[[], None]) -> bool:
        """Run ``call`` when the delegation of the file ``key`` ends.  Returns False, and does nothing, if there is none."""
        if self._delegation is None or self._delegation.owner.key != key:
            return False
        self._delegation.on_end.append(call)
        return True

    # -- inside ----------------------------------------------------------------------------------------------------------------------

    def _check_renumbered(self, a: LockRequest) -> None:
        """Warn if a process locks a range a second time, through a descriptor that shows another device number than the first did.

        Libraries (Java's FileLock, databases) exclude the users within a process by device and inode, and have missed this one.
        """
        o, new = self.owners.get(a.who), self._handles.file(a.fh)
        if o is None or a.lock[0] == sc.F_UNLCK or new.is_renumbered:
            return
        if (old := self._handles.files.get(o.fh)) is not None and old.is_renumbered and conflict(o.held, *a.lock):
            what = f"it has locked {procfs.readlink(f'/proc/self/fd/{new.fd}')} twice, through descriptors from before and after a move"
            self._guest.warn(f"{what}, and may take them for two files because the device number has changed", unreliable=False)

    def _owner(self, a: LockRequest) -> LockOwner:
        o = self.owners.get(a.who)
        if o is None:
            o = self.owners[a.who] = LockOwner(self._handles.file(a.fh).key, a.pid, who=a.who)
            self._by_node.setdefault(a.node, []).append(o)
        self._node_of[a.fh] = a.node
        o.fh, o.pid = a.fh, a.pid or o.pid
        return o

    def _take(self, o: LockOwner, a: LockRequest) -> None:
        if o.fd < 0:
            self._guest.inherit(a.lock, o)
        self._assign_description(o, a)
        try:
            handover.take(o.owner, *a.lock)
        except BlockingIOError:
            if self._guest.convert(o.key, a.lock, o):
                handover.take(o.owner, *a.lock)
            elif not self._guest.pass_over(o.key, a.lock, o.owner):
                raise
        except OSError as e:
            if e.errno != errno.EBADF:
                raise
            self._change_description(o)
            handover.take(o.owner, *a.lock)

    def _assign_description(self, o: LockOwner, a: LockRequest) -> None:
        """Give the owner a description if it has none: that of the request's handle, unless another owner uses it."""
        if o.fd < 0 and (inherited := self._inherited(a)) >= 0:
            o.fd, o.shared, o.is_inherited = os.dup(inherited), True, True
        elif o.fd < 0:
            o.fd, o.by = self._description(a)
            if a.owner not in self.open_files:
                self._assign_thread(o)

    def _assign_thread(self, o: LockOwner) -> None:
        try:
            o.thread = OwnerThread.of(o.fd)
        except OSError as e:
            if not self._has_warned:
                self._has_warned, path = True, procfs.readlink(f"/proc/self/fd/{o.fd}")
                self._guest.warn(f"programs at home see the holder of its lock on {path} as process -1 ({e.strerror})", unreliable=False)

    def _inherited(self, a: LockRequest) -> int:
        """Return a descriptor of the description at home if the request is about an OFD lock of an inherited file, else -1."""
        return self._handles.file(a.fh).inherited if a.owner in self.open_files else -1

    def _description(self, a: LockRequest) -> tuple[int, int]:
        f = self._handles.file(a.fh)
        if f.is_lent or any(o.by == a.fh for o in self.through(a.fh)):
            return self._open(a.node, f.flags & os.O_ACCMODE), 0
        return f.duplicate(), a.fh

    def _open(self, node: int, access: int) -> int:
        """Open a private description for a lock owner.  Write locks need ``access`` to include writing."""
        return as_owner.if_denied(self._nodes.get(node).user, os.open, self._nodes.path(node), access | os.O_CLOEXEC)

    def _change_description(self, o: LockOwner) -> None:
        """Move the owner's locks to a read-write description, because its current one does not allow the requested kind of lock."""
        fd = self._open(o.who[0], os.O_RDWR)
        if o.thread:
            o.thread.use(fd)
            os.close(o.fd)
            o.fd, o.by = fd, 0
            return
        for lock in handover.held(o.fd):  # without what it is promised
            handover.pass_record(lock, o.fd, fd)
        o.release(self._guest)
        o.fd, o.by, o.old, o.shared = fd, 0, None, False

    def _tidy(self, o: LockOwner) -> None:
        if not o.held and not o.wanted and not o.is_inherited and self.owners.get(o.who) is o:
            del self.owners[o.who]
            (others := self._by_node[o.who[0]]).remove(o)
            if not others:
                del self._by_node[o.who[0]]
            if not self.owners:  # RELEASEs are not passed on then
                self._node_of.clear()
            if o.fd >= 0:
                o.release(self._guest)

    def _unlock_all(self, o: LockOwner) -> None:
        self.end_delegation(o.who[0])
        self._guest.before_release(o.key)
        self._cancel_promised(o)
        o.held, o.is_inherited = [], False
        if o.wanted:
            handover.release(o.owner)
        self._tidy(o)

    # -- others ----------------------------------------------------------------------------------------------------------------------

    def _others(self, a: LockRequest) -> Iterator[LockOwner]:
        """Return the owners on this mount whose locks conflict with the request."""
        key = self._handles.file(a.fh).key
        return (o for o in list(self.owners.values()) if o.who != a.who and o.key == key and conflict(o.held, *a.lock))

    def _blocker(self, a: LockRequest) -> tuple[Lock, int]:
        """Return the conflicting lock and its PID according to home's kernel."""
        o = self.owners.get(a.who)
        if o is not None and o.fd >= 0:
            return handover.kernel_conflict(o.owner, a.lock)
        fd = self._inherited(a)
        return handover.kernel_conflict(fd if fd >= 0 else self._handles.file(a.fh).fd, a.lock)

    def _is_process(self, o: LockOwner) -> bool:
        """Guess whether the owner is a process rather than an open file, which FUSE does not say.  A process uses one owner id for all
        its files.
        """
        return len({x.who[1] for x in self.owners.values() if x.pid == o.pid}) == 1

    # -- what a frozen process at home still has -------------------------------------------------------------------------------------

    def _promised(self, o: LockOwner, lock: Lock) -> bool:
        """Return whether ``lock`` conflicts only with the guest's frozen original, and can therefore be promised to the owner."""
        ours = self._guest.promise(o.key, lock)
        if not ours and o.owed:  # it changes, within what it has, what was promised
            ours = not without([lock], o.held) and self._blocker(LockRequest(*o.who, o.fh, o.pid, lock))[1] in self._guest.originals
        o.owed |= ours
        return ours

    def _extend_promise(self, o: LockOwner, lock: Lock) -> bool:
        """Promise the next write lock of a restore without restarting the wait for the earlier ones.  Returns whether ``lock`` is one."""
        if o.promise is None or not o.held or lock[1] <= o.held[-1][2] or not self._guest.promise(o.key, lock):
            return False
        o.held = put(o.held, *lock)
        if not o.promise.append(lock):
            self._await_promised(o)
        return True

    def _await_promised(self, o: LockOwner) -> None:
        """Start waiting for the promised locks."""
        missing = without(o.held, handover.held(o.owner)) if o.owed else []
        o.owed = bool(missing)
        if not missing:
            return
        if not may_read("self", o.fd):
            self._change_description(o)
        o.promise = Promise(o.owner, missing)
        o.promise.start()

    def _cancel_promised(self, o: LockOwner) -> None:
        if o.promise is not None:
            o.promise.cancel()
            o.promise = None
