"""Threads of the file server that own the guest's record locks, so that ``F_GETLK`` at home names a process.

An OFD lock would show PID -1, and a program that signals the holder of a lock would reach all its user's processes.  A POSIX lock belongs
to a descriptor table, and ends with any close of its file there.  So each lock owner gets, for each file, a thread with a table of its own
(``owner_thread.c``), which executes the requests that it receives on a socket.
"""

from __future__ import annotations

import contextlib
import ctypes
import errno
import fcntl
import os
import select
import signal
import socket
import struct
import threading
from collections.abc import Callable
from functools import cache

from mig import binaries, installation, paths
from mig.homefs import threads
from mig.kernel import filelocks, libc
from mig.kernel import syscalls as sc
from mig.kernel.filelocks import F_WRLCK, LAST, Lock, last, length

LIBRARY = "locks.so"
MAX_THREADS = 4096
"""The number of threads that may own locks.  Each takes about 40 KiB, mostly in the kernel."""
_MAX_IDLE = 4
"""The number of threads that are kept for later owners.  SQLite becomes a new owner with each transaction."""
_CLOSE, _CANCEL = -1, signal.SIGRTMIN + 8
_MESSAGE = struct.Struct("iihhqqi4x")  # struct message

_pool = threading.Lock()
_idle: list[OwnerThread] = []
_busy: set[OwnerThread] = set()


@cache
def library() -> ctypes.CDLL:
    """Load ``locks.so``.  Raises ``OSError`` if it is missing or was built for another version."""
    if problem := binaries.problem(LIBRARY):
        raise OSError(errno.ENOENT, f"{problem}: {installation.remedy('helpers')}")
    return ctypes.CDLL(str(paths.libexec() / LIBRARY))


class Connection:
    """A connection to the thread ``tid``, which other processes may use too.  It takes ownership of ``requests``."""

    def __init__(self, requests: socket.socket, tid: int) -> None:
        self.requests, self.tid = requests, tid

    @classmethod
    def borrow(cls, pid: int, fd: int, tid: int) -> Connection:
        """Connect to a thread of the file server ``pid``, which has the socket ``fd`` for it."""
        return cls(socket.socket(fileno=libc.pidfd_getfd(pid, fd)), tid)

    def set(self, lock: Lock) -> None:
        """Take, change or release (F_UNLCK) a lock.  Raises ``BlockingIOError`` on a conflict."""
        with self._send(fcntl.F_SETLK, lock) as replies:
            _parse(replies.recv(_MESSAGE.size))

    def _send(self, command: int, lock: Lock) -> socket.socket:
        """Send a request, and return a new socket for its replies.  If the caller dies, no other can take these for its own."""
        ours, theirs = socket.socketpair(type=socket.SOCK_SEQPACKET)
        with theirs, contextlib.ExitStack() as on_error:
            on_error.enter_context(ours)
            socket.send_fds(self.requests, [_pack(command, -1, lock)], [theirs.fileno()])  # atomic: a packet
            on_error.pop_all()
        return ours


class OwnerThread(Connection):
    """The owner of POSIX locks on one file.  Like an open file description, it keeps them until its last user has called :meth:`close`."""

    def __init__(self) -> None:
        ours, theirs = socket.socketpair(type=socket.SOCK_SEQPACKET)
        with theirs:
            if (tid := library().start_owner(theirs.fileno())) < 0:
                ours.close()
                raise OSError(-tid, os.strerror(-tid))
        super().__init__(ours, tid)
        self._users, self._next_file, self._calling = 0, -1, threading.Lock()
        self._is_reusable = True
        self.reads = False
        """Whether it can take read locks."""

    @classmethod
    def of(cls, fd: int) -> OwnerThread:
        """Return an owner for the file ``fd``, which must stay open until its first use.  Raises ``OSError`` if there is no thread."""
        with _pool:
            if len(_busy) >= MAX_THREADS:
                raise OSError(errno.ENOLCK, f"it has locked more than {MAX_THREADS} files")
            _busy.add(thread := _idle.pop() if _idle else cls())
        thread._users, thread._next_file, thread.reads = 1, fd, fcntl.fcntl(fd, fcntl.F_GETFL) & os.O_ACCMODE != os.O_WRONLY
        return thread

    @property
    def is_shared(self) -> bool:
        """Whether the locks would outlast the caller's :meth:`close`."""
        return self._users > 1

    def share(self) -> OwnerThread:
        """Add a user, who may outlast the descriptor that was given."""
        if self._next_file >= 0:
            self.test((F_WRLCK, 0, LAST))
        with _pool:
            self._users += 1
        return self

    def lend(self) -> list[int]:
        """Return the descriptor and thread ID for :meth:`Connection.borrow`.  The thread will serve no other owner."""
        self._is_reusable = False
        return [self.requests.fileno(), self.tid]

    def use(self, fd: int) -> None:
        """Make further requests through ``fd``, a description of the same file for reading and writing."""
        self._next_file, self._is_reusable, self.reads = fd, False, True
        self.test((F_WRLCK, 0, LAST))

    def set(self, lock: Lock) -> None:
        self._call(fcntl.F_SETLK, lock)

    def test(self, lock: Lock) -> tuple[Lock, int]:
        """Return another owner's lock that conflicts with ``lock``, and its PID; (F_UNLCK, …) if there is none."""
        return self._call(fcntl.F_GETLK, lock)

    def wait(self, lock: Lock) -> None:
        """Wait for a lock, after :meth:`share`.  Raises ``InterruptedError`` at a signal, or ``OSError`` (``EDEADLK``)."""
        with self._send(fcntl.F_SETLKW, lock) as replies:
            code, waiter, *_ = _MESSAGE.unpack(replies.recv(_MESSAGE.size))
            if code != errno.EINPROGRESS:  # no thread could be started
                sc.poll(replies.fileno(), 0, threads.RETRY_S)
                raise InterruptedError
            while not sc.poll(replies.fileno(), select.POLLIN):
                sc.signal_thread(waiter, _CANCEL)  # it may come too early, but our signal is repeated
            _parse(replies.recv(_MESSAGE.size))

    def held(self) -> list[Lock]:
        """Return the locks that the kernel lists for this owner."""
        return next(iter(filelocks.records(self.tid).values()), [])

    def close(self) -> None:
        """Remove a user.  With the last one, the file is closed and its locks are released before this returns."""
        with _pool:
            self._users -= 1
            if self._users:
                return
        self._next_file = -1
        self._call(_CLOSE, (0, 0, 0))
        with _pool:
            _busy.remove(self)
            if self._is_reusable and len(_idle) < _MAX_IDLE:
                return _idle.append(self)
        self.requests.close()

    def _call(self, command: int, lock: Lock) -> tuple[Lock, int]:
        with self._calling:
            self.requests.send(_pack(command, self._next_file, lock))  # atomic: a packet
            reply = self.requests.recv(_MESSAGE.size)
            self._next_file = -1
        return _parse(reply)


def _pack(command: int, file: int, lock: Lock) -> bytes:
    return _MESSAGE.pack(command, file, lock[0], os.SEEK_SET, lock[1], length(lock[1], lock[2]), 0)


def _parse(reply: bytes) -> tuple[Lock, int]:
    if not reply:
        raise OSError(errno.ENOLCK, "the file server has ended")
    error, _, kind, _, start, size, pid = _MESSAGE.unpack(reply)
    if error:
        raise OSError(error, os.strerror(error))
    return (kind, start, last(start, size)), pid


def survive_signals(is_ending: Callable[[], bool], warn: Callable[[str], None]) -> None:
    """While this process is named as the holder of a lock, warn of the signals that would end it.  Call this in the main thread."""

    def handle(number: int, _: object) -> None:
        if _busy and not is_ending():
            what = f"{signal.Signals(number).name} was sent to its file server, which programs at home see as the holder of its locks"
            threads.start("signal", warn, f"{what}; it did not get that signal")  # the interrupted code may hold a lock that this needs
        else:
            signal.signal(number, signal.SIG_DFL)
            signal.raise_signal(number)

    for number in (signal.SIGHUP, signal.SIGQUIT, signal.SIGUSR2, signal.SIGTERM):
        if signal.getsignal(number) == signal.SIG_DFL:
            signal.signal(number, handle)
