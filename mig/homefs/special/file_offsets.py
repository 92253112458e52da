"""File positions that the guest shares with processes at home, as in ``xargs -P6 … > out`` or ``{ a & b; } < in``.

The server has a duplicate of each such open file description, and the keeper binds the guest's open file to it.  That file bypasses the
host's page cache, and each read(2) or write(2) is done at the real position, which it advances.

The host's kernel keeps a position of its own, and tells only offsets.  A request at the offset where the previous one ended continues at
the real position; any other follows an lseek(2), which is repeated here.  pread(2) and pwrite(2) look the same but leave the position
alone, so the keeper is asked which call the thread is in, once for each run of consecutive requests, and for each read whose data
would differ.

A write-only file with O_APPEND is bound for its locks. It needs no position, so it keeps the host's until the guest is frozen or exits.
"""

from __future__ import annotations

import errno
import fcntl
import logging
import os
import queue
import threading
import time
from collections.abc import Callable
from dataclasses import dataclass, field, replace
from functools import partial

from mig.homefs import ioctls, threads
from mig.homefs import protocol as p
from mig.homefs.access_log import Do, Table
from mig.homefs.callers import AT_OFFSET, AT_POSITION, STALE_OFFSET, AskCaller
from mig.homefs.handles import OpenFile
from mig.homefs.operations import Deferred, Operations, Request
from mig.kernel import libc, procfs

log = logging.getLogger(__name__)

RANDOM = 8
"""After so many runs of pread(2) in a row the keeper is asked only about reads at the guest's own position."""
AGAIN_S = 0.005
"""Seconds before the keeper is asked again about a thread that had not blocked in its call yet."""
GIVE_UP = 400
"""Number of inconclusive queries after which the request fails."""
_MAX_DESCRIPTIONS = 4096


class Description:
    """An open file description that the guest shares with processes at home.  Owns ``fd``."""

    def __init__(self, fd: int) -> None:
        st = os.fstat(fd)
        self.fd, self.key = fd, (st.st_dev, st.st_ino)
        self.readable = fcntl.fcntl(fd, fcntl.F_GETFL) & os.O_ACCMODE != os.O_WRONLY
        self.lock = threading.Lock()
        self.seeks = False
        """Whether the guest sets the position before it reads, so that a request at the end of the previous one means that exact offset."""
        self.contended = False
        """Whether another process has moved the position between two uses by the guest."""
        self._left: int | None = None
        self._marks: dict[int, int | None] = {}  # by checkpoint: the position before the guest's first use since
        self._mixed: set[int] = set()  # checkpoints since which others have moved it after the guest

    @property
    def name(self) -> str:
        """The file's path, for messages."""
        return procfs.readlink(f"/proc/self/fd/{self.fd}")

    def tell(self) -> int:
        """Return the file position at home."""
        return os.lseek(self.fd, 0, os.SEEK_CUR)

    def others_moved(self) -> bool:
        """Return whether another process has moved the position since the guest last used it."""
        return self._left not in (None, self.tell())

    def used(self, before: int, after: int) -> None:
        """Record that the guest has moved the position from ``before`` to ``after``."""
        moved = self._left not in (None, before)
        self.contended |= moved
        for number, first in self._marks.items():
            if first is None:
                self._marks[number] = before
            elif moved:
                self._mixed.add(number)
        self._left = after

    def seek(self, position: int) -> None:
        """Set the position on the guest's behalf."""
        self.used(self.tell(), os.lseek(self.fd, position, os.SEEK_SET))

    def mark(self, number: int) -> None:
        """Start tracking the position for checkpoint ``number``."""
        self._marks[number] = None

    def forget(self, before: int) -> None:
        """Forget the checkpoints older than ``before``, or all if it is -1."""
        self._marks = {n: first for n, first in self._marks.items() if n >= before >= 0}
        self._mixed &= self._marks.keys()

    def can_rewind(self, to: int) -> bool:
        """Return whether no other process has moved the position since the guest first used it after checkpoint ``to``."""
        return self._marks.get(to) is None or not (to in self._mixed or self.others_moved())

    def rewind(self, to: int) -> None:
        """Reset the position for a restart from checkpoint ``to``."""
        if (first := self._marks.get(to)) is not None:
            self._left = os.lseek(self.fd, first, os.SEEK_SET)
        self._marks = {n: first for n, first in self._marks.items() if n < to} | {to: None}
        self._mixed &= self._marks.keys() - {to}


class Descriptions:
    """The shared open file descriptions of one guest, ``by_index`` in its process facts."""

    def __init__(self) -> None:
        self.by_index: dict[int, Description] = {}

    def take(self, pid: int, fds: dict[int, int]) -> None:
        """Replace the descriptions with duplicates of the descriptors ``fds`` of the agent ``pid``.  The guest must not be running on a
        mount.
        """
        while self.by_index:
            d = self.by_index.popitem()[1]
            fd, d.fd = d.fd, -1  # a host of an older version may still have a file that is bound to it
            os.close(fd)
        self.by_index.update({index: Description(libc.pidfd_getfd(pid, fd)) for index, fd in fds.items()})

    def mark(self, number: int) -> None:
        """Start tracking all positions for checkpoint ``number``."""
        for d in self.by_index.values():
            d.mark(number)

    def forget(self, before: int) -> None:
        """Forget the checkpoints older than ``before``, or all if it is -1."""
        for d in self.by_index.values():
            d.forget(before)

    def conflicts(self, to: int) -> list[str]:
        """Return the reasons why the positions cannot be rewound to checkpoint ``to``."""
        mixed = [d.name for d in self.by_index.values() if not d.can_rewind(to)]
        return [f"{name} was read or written in turns with another process, from one file position" for name in mixed]

    def rewind(self, to: int) -> None:
        """Reset all positions for a restart from checkpoint ``to``."""
        for d in self.by_index.values():
            d.rewind(to)


@dataclass(eq=False)
class Cursor:
    """An open file of the guest that is bound to a description.  Offsets are the host's."""

    description: Description
    position: int
    read_from: int = -1
    """Where the last request began, if it was a read at the position."""
    runs: dict[int, tuple[int, bool]] = field(default_factory=dict)
    """By thread: where its last request ended, and whether that used the position."""
    appenders: set[int] = field(default_factory=set)
    """The threads whose last request was an append that moved the position."""
    random: int = 0
    has_diverged: bool = False
    """Whether the guest has used the position while home's differed from the host's, which is what lseek(2) tells the guest."""
    has_jumped: bool = False
    """Whether the guest has sought to an offset that it may have calculated from the host's."""
    asking: dict[int, threading.Event] = field(default_factory=dict)
    """By thread: set when its latest deferred request is done. The pieces of a large O_DIRECT write come at once, and keep their order."""
    watched: set[int] = field(default_factory=set)
    """The threads of which the keeper has been told that their offset is stale."""

    def needs_watch(self, tid: int, offset: int) -> bool:
        """Return whether a request at the position leaves the host's offset different from home's, for the first time in this thread."""
        d = self.description
        return tid not in self.watched and not d.seeks and offset == self.position != d.tell()

    def known(self, tid: int, offset: int, *, reads: bool, appends: bool) -> bool | None:
        """Return whether this request uses the file position, or None if the keeper must be asked."""
        if appends:
            return tid in self.appenders or None
        end, at_position = self.runs.get(tid, (-1, False))
        d = self.description
        if at_position and end == self.position:
            # a reader gets the same data either way, unless the real position differs; the shell's read returns a part of each block
            goes_on = offset == end or (reads and 0 <= self.read_from < offset < end)
            if goes_on and (not d.readable or d.seeks or d.tell() == end):
                return True
        elif not at_position and offset == end != self.position:
            return False
        return False if reads and self.random >= RANDOM and offset != self.position else None

    def follow(self, offset: int) -> None:
        """Repeat at home the lseek(2) that moved the host's position to ``offset``.  Raises ``OSError`` if another process has read on
        since.
        """
        d = self.description
        rewinds = offset == 0 != self.position
        self.has_diverged |= not rewinds and d.tell() != self.position
        if offset == self.position and not d.seeks:
            return
        if 0 <= self.read_from < offset < self.position and not d.seeks:  # it returns what it read ahead, as the shell's read does
            if d.others_moved():
                log.error("the guest seeks back in %s, which another process has read on from the same position", d.name)
                raise OSError(errno.EIO, "the file position is in use")
            d.seek(d.tell() - (self.position - offset))
        else:
            self.has_jumped |= not rewinds
            d.seek(offset)
            d.seeks = d.readable
        self.position, self.read_from = offset, -1


class SharedPositions:
    """The layer of a mount's dispatch table that reads and writes at shared positions and serves the keeper's ioctls.  ``descriptions``
    is :attr:`Descriptions.by_index`.
    """

    def __init__(self, operations: Operations, descriptions: dict[int, Description], ask: AskCaller) -> None:
        self._o, self._descriptions, self._ask = operations, descriptions, ask
        self._cursors: dict[int, Cursor] = {}
        self._appending: dict[int, Cursor] = {}
        self._lock = threading.Lock()
        self._closed = False

    def close(self) -> None:
        """Fail all further reads and writes of bound files, and wait for a running one."""
        with self._lock:
            self._closed = True

    def is_bound(self, fh: int) -> bool:
        """Return whether the file handle ``fh`` uses the position of a description at home."""
        return fh in self._cursors

    def wrap(self, table: Table) -> Table:
        """Return ``table`` with wrapped READ, WRITE and IOCTL handlers."""
        ioctl: Table = {p.IOCTL: partial(self._ioctl, inner=table[p.IOCTL])}
        return table | ioctl | {op: partial(self._transfer, inner=table[op], reads=op == p.READ) for op in (p.READ, p.WRITE)}

    def _ioctl(self, r: Request, inner: Do) -> bytes | int | Deferred:
        fh, _, command, *_ = ioctls.IN.unpack_from(r.body)
        if r.uid != 0 or command not in (ioctls.HELLO, ioctls.BIND, ioctls.SETTLE, ioctls.SHARE):
            return inner(r)
        first, second = ioctls.ARGUMENTS.unpack_from(r.body, ioctls.IN.size)
        if command == ioctls.HELLO:
            self._o.keeper_answers = True
            arrival = self._o.arrival
            arrival.device, arrival.is_renumbered = second, bool(first & ioctls.RENUMBERED)
            arrival.cpus = first >> ioctls.CPUS_SHIFT & ioctls.CPUS_MASK
            arrival.is_from_home = bool(first & ioctls.FROM_HOME)
            arrival.is_restored = bool(first & ioctls.RESTORED)
            self._o.locks.stand_in = first >> ioctls.INIT_SHIFT or self._o.locks.stand_in
            first = len(self._descriptions)
        elif command == ioctls.SHARE:
            if first in self._descriptions or len(self._descriptions) >= _MAX_DESCRIPTIONS:
                raise OSError(errno.EEXIST, "there is no room for this description")
            self._descriptions[first] = made = Description(self._o.handles.file(fh).duplicate())
            self._o.handles.file(fh).is_lent = True
            self._bind(fh, made, os.lseek(made.fd, second, os.SEEK_SET))
        elif command == ioctls.BIND:
            d = self._descriptions.get(first)
            if d is None or d.key != self._o.handles.file(fh).key:
                raise OSError(errno.ENOENT, "the name leads to another file now")
            self._bind(fh, d, second)
        elif fh in self._appending:
            first, second = self._settle_appending(fh, first), 0
        else:
            first, second = self._settle(self._cursors[fh], first)
        return ioctls.OUT.pack(0, 0, 0, 0) + ioctls.ARGUMENTS.pack(first, second)

    def _bind(self, fh: int, d: Description, position: int) -> None:
        f = self._o.handles.file(fh)
        f.inherited = d.fd
        is_direct = f.flags & ioctls.TO_BE_BOUND == ioctls.TO_BE_BOUND or (f.flags & os.O_RDWR and self._o.maps_direct)
        (self._appending if f.flags & os.O_APPEND and not is_direct else self._cursors)[fh] = Cursor(d, position)

    def _settle_appending(self, fh: int, offset: int) -> int:
        """Hand the host's ``offset`` of a file with O_APPEND to home if the guest has moved it, and return the position at home."""
        c = self._appending[fh]
        d = c.description
        if offset != c.position:
            is_contended = d.tell() != c.position
            if is_contended and not ioctls.only_appends(self._o.handles.file(fh).flags):
                self._o.warn(ioctls.describe_missed_seek(d.name))
            os.lseek(d.fd, *((0, os.SEEK_END) if is_contended else (offset, os.SEEK_SET)))  # the last append has left it at the end
            c.position = offset
        return d.tell()

    def _settle(self, c: Cursor, offset: int) -> tuple[int, int]:
        """Apply the last ``offset`` of a frozen or exited guest.  Returns the position at home, and the flags of :func:`ioctls.settle`."""
        d = c.description
        with d.lock:
            if offset != c.position:
                c.follow(offset)
            if c.has_diverged and c.has_jumped:
                c.has_jumped = False
                self._o.warn(ioctls.describe_missed_seek(d.name))
            flags = ioctls.CONTENDED * (d.contended or d.others_moved()) | ioctls.DIVERGED * c.has_diverged
            return offset if d.seeks else d.tell(), flags

    def _transfer(self, r: Request, inner: Do, *, reads: bool) -> bytes | int | Deferred:
        fh, offset, _, flags, _, status_flags, _ = p.READ_IN.unpack_from(r.body)
        c = self._cursors.get(fh)
        if not reads and status_flags & os.O_ACCMODE:  # write-back and copies carry no status flags
            _follow_append(self._o.handles.file(fh), status_flags & os.O_APPEND)
        if c is None or not flags & p.LOCKOWNER:  # without an owner it is the page cache's, for a mapping
            return inner(r)
        earlier = c.asking.get(r.pid)
        appends = not reads and bool(status_flags & os.O_APPEND)
        at_position = c.known(r.pid, offset, reads=reads, appends=appends) if earlier is None else None
        if at_position is not None and not (at_position and not appends and c.needs_watch(r.pid, offset)):
            return self._do(r, inner, c, reads=reads, at_position=at_position)
        done = c.asking[r.pid] = threading.Event()
        later = replace(r, body=memoryview(bytes(r.body)))
        result: bytes | OSError = OSError(errno.EIO, "the request has failed")

        def work(answer: Callable[[], None]) -> None:
            nonlocal result
            try:
                if earlier is not None:
                    earlier.wait()
                at_position = self._uses_position(later.pid, ino := self._o.nodes.get(later.node).number)
                if at_position and not appends and c.needs_watch(later.pid, offset):
                    self._have_watched(c, later.pid, ino)
                c.random = 0 if at_position else c.random + 1
                result = self._do(later, inner, c, reads=reads, at_position=at_position)
            except OSError as e:
                result = e
            finally:
                if c.asking.get(later.pid) is done:
                    del c.asking[later.pid]
                done.set()
                answer()

        def reply() -> bytes:
            if isinstance(result, OSError):
                raise result
            return result

        # A new thread inherits this one's credentials, the guest's.  This one must keep serving: the keeper may be waiting for a request of
        # its own.
        return Deferred(partial(threads.start, "position", work), reply)

    def _have_watched(self, c: Cursor, tid: int, ino: int) -> None:
        if len(c.watched) > 1024:  # threads that have ended
            c.watched.clear()
        c.watched.add(tid)
        answers: queue.SimpleQueue[bool] = queue.SimpleQueue()
        self._ask(STALE_OFFSET, tid, ino, answers.put)
        answers.get()

    def _uses_position(self, tid: int, ino: int) -> bool:
        answers: queue.SimpleQueue[bool] = queue.SimpleQueue()
        for _ in range(GIVE_UP):
            for what in (AT_POSITION, AT_OFFSET):
                self._ask(what, tid, ino, answers.put)
                if answers.get():
                    return what == AT_POSITION
            if self._closed:
                break
            time.sleep(AGAIN_S)
        log.error("the guest's keeper does not tell whether thread %d uses a shared file position", tid)
        raise OSError(errno.EIO, "the position is not known")

    def _do(self, r: Request, inner: Do, c: Cursor, *, reads: bool, at_position: bool) -> bytes:
        fh, offset, size, _, _, status_flags, _ = p.READ_IN.unpack_from(r.body)
        appends = not reads and bool(status_flags & os.O_APPEND)
        with self._lock, c.description.lock:
            if self._closed:
                raise OSError(errno.ENOTCONN, "the guest runs elsewhere now")
            if at_position and appends:  # the host's size is no seek, and the position is the real end afterwards
                c.description.seeks = False
            elif at_position:
                c.follow(offset)
            if reads:
                reply = self._read(self._o.handles.file(fh), c.description if at_position else None, min(size, p.MAX_WRITE), offset)
                done = len(reply)
            else:
                reply = self._write(r, inner, c.description if at_position else None, appends=appends)
                done = p.WRITE_OUT.unpack(reply)[0]
            if len(c.runs) > 1024:  # threads that have ended
                c.runs.clear()
                c.appenders.clear()
            c.runs[r.pid] = offset + done, at_position
            (c.appenders.add if appends and at_position else c.appenders.discard)(r.pid)
            if at_position:
                c.position, c.read_from = offset + done, offset if reads else -1
            return reply

    @staticmethod
    def _read(f: OpenFile, d: Description | None, size: int, offset: int) -> bytes:
        if d is None:
            return os.pread(f.fd, size, offset)
        before = d.tell()
        data = os.read(d.fd, size)
        d.used(before, before + len(data))
        return data

    @staticmethod
    def _write(r: Request, inner: Do, d: Description | None, *, appends: bool) -> bytes:
        """Write through ``inner`` at the real offset, so that the undo log saves the data that is actually overwritten."""
        if d is None:
            reply = inner(r)
            assert isinstance(reply, bytes)
            return reply
        fh, _, size, *rest = p.READ_IN.unpack_from(r.body)
        # At the end of the file write(2) is atomic against the others.  Within it the range is reserved first, to know where it lies.
        before, end = d.tell(), os.fstat(d.fd).st_size
        offset, appends = end if appends else before, appends or before >= end
        if not appends:
            before = offset = os.lseek(d.fd, size, os.SEEK_CUR) - size
        body = p.READ_IN.pack(fh, offset, size, *rest) + r.body[p.READ_IN.size :]
        done = 0
        try:
            reply = inner(replace(r, body=memoryview(body), through=d.fd if appends else -1))
            assert isinstance(reply, bytes)
            done = p.WRITE_OUT.unpack(reply)[0]
            return reply
        finally:
            if not appends and done < size:
                os.lseek(d.fd, done - size, os.SEEK_CUR)
            d.used(before, offset + done)


def _follow_append(f: OpenFile, append: int) -> None:
    """Repeat at home the guest's fcntl(2) that set or cleared O_APPEND.  FUSE reports it only in the flags of the next write."""
    if f.flags & os.O_APPEND != append:
        for fd in (f.fd, f.inherited) if f.inherited >= 0 else (f.fd,):
            fcntl.fcntl(fd, fcntl.F_SETFL, fcntl.fcntl(fd, fcntl.F_GETFL) & ~os.O_APPEND | append)
        f.flags ^= os.O_APPEND
