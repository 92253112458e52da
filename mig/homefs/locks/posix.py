"""Record locks (fcntl) of one mount: each belongs to a process of the guest, or to one of its open files (F_OFD_SETLK).

Each such owner is an open file description at home, so that home's kernel arbitrates between them all, and between them and home's own
processes.  That is the description by which the guest has the file open; only a second owner that shares the same one gets another.
"""

from __future__ import annotations

import errno
import os
from collections.abc import Callable, Iterator
from dataclasses import dataclass, field

from mig.homefs.handles import HandleTable
from mig.homefs.locks import handover
from mig.homefs.locks.handover import GuestLocks, Holder
from mig.homefs.locks.ranges import closes_circle, in_the_way, put, without
from mig.homefs.locks.wait import Waiter
from mig.homefs.nodes import NodeTable
from mig.kernel import syscalls as sc
from mig.kernel.filelocks import Lock, in_turn, may_read

Who = tuple[int, int]
"""(node, lock owner) as the host's kernel numbers them."""


@dataclass(frozen=True, slots=True)
class Asked:
    """A request for a record lock; ``pid`` as the host's keeper numbers processes, 0 when something is let go."""

    node: int
    owner: int
    fh: int
    pid: int
    lock: Lock

    @property
    def who(self) -> Who:
        """Whose lock it would be."""
        return self.node, self.owner


@dataclass(slots=True, eq=False)
class Owner(Holder):
    """One lock owner on one file.  ``fh``: by which it asked last; ``by``: whose description it uses, 0 for one of its own."""

    who: Who = (0, 0)
    fh: int = 0
    by: int = 0
    wanted: list[Lock] = field(default_factory=list)
    """What threads of it wait for."""
    promise: Waiter | None = None
    """Waits for what a frozen process at home still has of :attr:`held`."""
    owed: bool = False
    """Home's kernel may not have all of :attr:`held` for it yet."""


class Records:
    """Those of one mount.  All of it under the guest's lock."""

    def __init__(self, nodes: NodeTable, handles: HandleTable, guest: GuestLocks) -> None:
        self._nodes, self._handles, self._guest = nodes, handles, guest
        self.owners: dict[Who, Owner] = {}
        self.open_files: set[int] = set()
        """Lock owners that are open files, as the guest's host has found out."""

    # -- requests ------------------------------------------------------------------------------------------------------------------

    def set(self, a: Asked) -> None:
        """Take, change or drop a lock; raises ``BlockingIOError`` when another owner or another process has it."""
        kind, start, end = a.lock
        if a.who not in self.owners and kind == sc.F_UNLCK:
            return
        o = self._owner(a)
        self._break_promise(o)
        try:
            self._take(o, a)
        except BlockingIOError:
            if not self._promised(o, a.lock):
                self._keep_promise(o)
                self._tidy(o)
                raise
        o.held = put(o.held, kind, start, end)
        self._keep_promise(o)
        self._tidy(o)

    def waiting(self, a: Asked) -> tuple[Callable[[], None], Callable[[], None]]:
        """After :meth:`set` found another's lock: the call that waits, and what is to be done after it, however it ended."""
        o = self._owner(a)
        self._describe(o, a)
        o.wanted.append(a.lock)
        fd = os.dup(o.fd)  # the owner may let go of everything meanwhile

        def wait() -> None:
            handover.take(fd, *a.lock, wait=True)
            with self._guest.lock:
                o.held = put(o.held, *a.lock)

        def done() -> None:
            os.close(fd)
            with self._guest.lock:
                o.wanted.remove(a.lock)
                self._tidy(o)

        return wait, done

    def passing(self, a: Asked, closing: Callable[[int], bool]) -> bool:
        """Whether nobody is in the way but who is just letting go: an open file that is closed (``closing`` tells by its handle), or the
        frozen process at home that the guest was."""
        others = list(self._others(a))
        if others:
            return all(o.fh != 0 and closing(o.fh) for o in others)
        return self._blocker(a)[1] in self._guest.originals

    def deadlock(self, a: Asked) -> bool:
        """Whether who is in the way waits for the asking process itself.  As at home only processes are looked at, not open files."""

        def waits_for(owner: int) -> Iterator[int]:
            for o in self.owners.values():
                if o.who[1] == owner and self._is_process(o):
                    for lock in o.wanted:
                        yield from (x.who[1] for x in self.owners.values() if x is not o and x.key == o.key and in_the_way(x.held, *lock))

        mine = [o for o in self.owners.values() if o.who[1] == a.owner]
        return all(self._is_process(o) for o in mine) and closes_circle(a.owner, (o.who[1] for o in self._others(a)), waits_for)

    def test(self, a: Asked) -> tuple[Lock, int]:
        """Who would be in the way: his lock, and his pid if he is of the guest, else 0; (F_UNLCK, …) when nobody is."""
        for o in self._others(a):
            if (lock := in_the_way(o.held, *a.lock)) is not None:
                return lock, o.pid
        (kind, start, end), pid = self._blocker(a)
        return (sc.F_UNLCK if pid in self._guest.originals else kind, start, end), 0

    def is_by(self, who: Who, fh: int) -> bool:
        """Whether it was by this open file that the owner has taken its locks."""
        return who in self.owners and self.owners[who].fh == fh

    def flush(self, who: Who) -> None:
        """The owner closed a descriptor of the file, which drops all its locks there."""
        if (o := self.owners.get(who)) is not None:
            self._let_go(o)

    def release(self, fh: int) -> None:
        """An open file is closed for good.  Who locked by it and still has something is the open file itself, of which no FLUSH tells."""
        for o in [o for o in self.owners.values() if fh in (o.fh, o.by)]:
            self._let_go(o)

    def drop(self) -> None:
        """All of them."""
        for o in list(self.owners.values()):
            self._let_go(o)

    def forget(self) -> None:
        """They are held for another mount now."""
        for o in self.owners.values():
            self._break_promise(o)
            if o.fd >= 0:
                os.close(o.fd)
        self.owners.clear()

    # -- inside ----------------------------------------------------------------------------------------------------------------------

    def _owner(self, a: Asked) -> Owner:
        o = self.owners.get(a.who)
        if o is None:
            o = self.owners[a.who] = Owner(self._handles.file(a.fh).key, a.pid, who=a.who)
        o.fh, o.pid = a.fh, a.pid or o.pid
        return o

    def _take(self, o: Owner, a: Asked) -> None:
        if o.fd < 0:
            self._guest.inherit(a.lock, o)
        self._describe(o, a)
        try:
            handover.take(o.fd, *a.lock)
        except BlockingIOError:
            if not self._guest.pass_over(o.key, a.lock, o.fd):
                raise
        except OSError as e:
            if e.errno != errno.EBADF:
                raise
            self._change_description(o)
            handover.take(o.fd, *a.lock)

    def _describe(self, o: Owner, a: Asked) -> None:
        """Give it a description, if it has none: that by which it asks, unless another owner has its locks there."""
        if o.fd < 0:
            o.fd, o.by = self._description(a)

    def _description(self, a: Asked) -> tuple[int, int]:
        f = self._handles.file(a.fh)
        if any(o.by == a.fh for o in self.owners.values()):
            return self._open(a.node, f.flags & os.O_ACCMODE), 0
        return f.duplicate(), a.fh

    def _open(self, node: int, access: int) -> int:
        """A description of its own; the only place where a file is opened for a lock.  Locks for writing need one that may write."""
        return os.open(self._nodes.path(node), access | os.O_CLOEXEC)

    def _change_description(self, o: Owner) -> None:
        """The one that it has was opened for reading only, or for writing only, and a lock of the other kind is wanted."""
        fd = self._open(o.who[0], os.O_RDWR)
        for lock in handover.held(o.fd):  # without what it is promised
            handover.pass_record(lock, o.fd, fd)
        o.let_go(self._guest)
        o.fd, o.by, o.old, o.shared = fd, 0, None, False

    def _tidy(self, o: Owner) -> None:
        if not o.held and not o.wanted and self.owners.get(o.who) is o:
            del self.owners[o.who]
            if o.fd >= 0:
                o.let_go(self._guest)

    def _let_go(self, o: Owner) -> None:
        self._break_promise(o)
        o.held = []
        if o.wanted:
            handover.release(o.fd)
        self._tidy(o)

    # -- others ----------------------------------------------------------------------------------------------------------------------

    def _others(self, a: Asked) -> Iterator[Owner]:
        """Owners of this mount that are in the way."""
        key = self._handles.file(a.fh).key
        return (o for o in list(self.owners.values()) if o.who != a.who and o.key == key and in_the_way(o.held, *a.lock))

    def _blocker(self, a: Asked) -> tuple[Lock, int]:
        """As home's kernel tells it: a lock, and the pid."""
        o = self.owners.get(a.who)
        return handover.in_the_way(o.fd if o is not None and o.fd >= 0 else self._handles.file(a.fh).fd, a.lock)

    def _is_process(self, o: Owner) -> bool:
        """The host's kernel does not tell: an open file asks as a process does.  But a process is one owner for all files that it locks."""
        return len({x.who[1] for x in self.owners.values() if x.pid == o.pid}) == 1

    # -- what a frozen process at home still has -------------------------------------------------------------------------------------

    def _promised(self, o: Owner, lock: Lock) -> bool:
        """Whether nobody but the guest's frozen original is in the way of what the guest's copy had there."""
        ours = self._guest.promise(o.key, lock)
        if not ours and o.owed:  # it changes, within what it has, what was promised
            ours = not without([lock], o.held) and self._blocker(Asked(*o.who, o.fh, o.pid, lock))[1] in self._guest.originals
        o.owed |= ours
        return ours

    def _keep_promise(self, o: Owner) -> None:
        """Wait for what home's kernel does not have for it yet, as :mod:`mig.deputy.release_locks` gives it."""
        missing = [step for lock in without(o.held, handover.held(o.fd)) for step in in_turn(lock)] if o.owed else []
        o.owed = bool(missing)
        if not missing:
            return
        if not may_read("self", o.fd):
            self._change_description(o)
        fd = os.dup(o.fd)

        def take() -> None:
            while missing:
                handover.take(fd, *missing[0], wait=True)
                del missing[0]

        o.promise = Waiter(take, lambda _: os.close(fd))
        o.promise.start()

    def _break_promise(self, o: Owner) -> None:
        if o.promise is not None:
            o.promise.cancel()
            o.promise = None
