"""Pumps forward whole FUSE messages between /dev/fuse and a connection without interpreting them.

The notification pump is a thread of the mount's owner (``pump.c``). Requests pass the relay, and need a pump only on an unencrypted
connection. Each such pump is a process with its own clone of the device, and keeps reading replies while its send buffer is full, because
the server may be blocked sending them.
"""

from __future__ import annotations

import contextlib
import ctypes
import errno
import logging
import os
import select
import signal
import socket
import threading
from functools import cache

from mig import binaries, installation, paths
from mig.homefs import protocol as p
from mig.kernel import libc, portable
from mig.kernel.fullio import write_all

log = logging.getLogger(__name__)

LIBRARY = "pump.so"
_PATH_MAX = 4096
_GONE = (errno.ENODEV, errno.ECONNABORTED)
"""Errors of /dev/fuse that mean the file system was unmounted or aborted."""
_UNWANTED = (errno.ENOENT, errno.EINVAL)
"""Harmless errors of writing to /dev/fuse: the request was interrupted, or the node is not cached."""


class _Ended(Exception):
    """The mount or the connection is gone."""


def generations() -> int:
    """Return a descriptor of new shared memory, in which the notification pump counts each node's invalidations for the relay's cache."""
    fd = portable.memfd_create("mig-generations")
    try:
        write_all(fd, os.urandom(p.U64.size))  # identifies the mount
        os.ftruncate(fd, p.U64.size + (2 * p.GENERATIONS + 1) * p.U32.size)  # mig/relay/shared.h
    except OSError:
        os.close(fd)
        raise
    return fd


@cache
def library() -> ctypes.CDLL:
    """Load ``pump.so``. Raises ``OSError`` if it is missing or was built for another version."""
    if problem := binaries.problem(LIBRARY):
        raise OSError(f"{problem}: {installation.remedy('helpers')}")
    return ctypes.CDLL(str(paths.libexec() / LIBRARY))


class NotificationPump:
    """The thread that forwards notifications from ``sock`` to ``device``, and signals the eventfd ``down`` when either has ended.

    The caller keeps all descriptors open until :meth:`stop`. Raises ``OSError``, or ``RuntimeError`` if no thread can be started.
    """

    def __init__(self, device: int, sock: socket.socket, down: int, generations: int) -> None:
        self._sock, self._down, self._pump = sock, down, library().pump_notifications
        self.renamed = socket.socketpair(type=socket.SOCK_SEQPACKET | socket.SOCK_NONBLOCK)
        """The two ends of the queue for :meth:`take_renamed`."""
        self._thread = threading.Thread(target=self._run, args=(device, generations), name="notifications", daemon=True)
        self._thread.start()

    def _run(self, device: int, generations: int) -> None:
        signal.pthread_sigmask(signal.SIG_BLOCK, signal.valid_signals())
        if error := self._pump(device, self._sock.fileno(), generations, self.renamed[1].fileno()):
            log.error("home's notifications cannot be received: %s", os.strerror(error))
        os.eventfd_write(self._down, 1)

    def take_renamed(self) -> list[str]:
        """Return the paths that home has sent ahead since the last call (:mod:`mig.homefs.coherence.renames`)."""
        paths = []
        with contextlib.suppress(BlockingIOError):
            while path := self.renamed[0].recv(_PATH_MAX):
                paths.append(os.fsdecode(path))
        return paths

    def stop(self) -> None:
        """End the thread. Abort the mount first, because a notification may be waiting for one of its requests."""
        with contextlib.suppress(OSError):  # the connection has ended already
            self._sock.shutdown(socket.SHUT_RDWR)
        self._thread.join()
        for end in self.renamed:
            end.close()


def spawn(fuse: int, sock: socket.socket, down: int, abort: int) -> int:
    """Fork a pump for requests between the device ``fuse`` and the unencrypted connection ``sock``, and return its PID.

    The pump exits when the connection or the mount ends, or when the eventfd ``down`` is signalled; it then signals ``down`` itself. If
    its parent dies, it writes to ``abort``, that file of the mount in fusectl, as the relay would.
    """
    parent = os.getpid()
    pid = os.fork()
    if pid:
        return pid
    status = 1
    try:
        _become_plain(fuse, sock.fileno(), down, abort)
        signal.signal(signal.SIGTERM, lambda *_: write_all(abort, b"1"))
        libc.pdeathsig(signal.SIGTERM)
        if os.getppid() == parent:
            _carry(fuse, sock, down)
        else:
            write_all(abort, b"1")
        status = 0
    except (_Ended, OSError):
        status = 0  # the other side is gone, which is how pumps end
    finally:
        try:
            os.eventfd_write(down, 1)
        finally:
            os._exit(status)
    raise AssertionError("not reached")


def _become_plain(*keep: int) -> None:
    """Drop what was inherited: descriptors (a peer of another connection must see its end), signal handlers, the name."""
    signal.set_wakeup_fd(-1)
    for s in (signal.SIGHUP, signal.SIGCHLD):
        signal.signal(s, signal.SIG_DFL)
    signal.signal(signal.SIGINT, signal.SIG_IGN)
    signal.pthread_sigmask(signal.SIG_SETMASK, ())
    low = 3
    for fd in sorted(keep):
        if fd > low:
            libc.close_range(low, fd - 1)
        low = fd + 1
    libc.close_range(low)
    libc.set_name("mig-homefs-pump")


def _read_request(fuse: int, buffer: memoryview) -> int:
    """Read the next request and return its length; 0 if another pump took it or it was interrupted."""
    try:
        return os.readv(fuse, [buffer])
    except (BlockingIOError, InterruptedError):
        return 0
    except OSError as e:
        if e.errno in _GONE:
            raise _Ended from e
        if e.errno == errno.ENOENT:
            return 0
        raise


def _write_answer(fuse: int, message: memoryview) -> None:
    try:
        os.write(fuse, message)
    except OSError as e:
        if e.errno in _GONE:
            raise _Ended from e
        if e.errno not in _UNWANTED:
            raise


class _Answers:
    """Cuts the stream of a non-blocking socket into messages."""

    def __init__(self, sock: socket.socket) -> None:
        self._sock = sock
        self._buffer = p.lazy_buffer(2 * p.MAX_MESSAGE)
        self._have = 0

    def take(self) -> list[memoryview]:
        """Return the messages that are now complete; they are valid until the next call."""
        self._rest()
        try:
            n = self._sock.recv_into(self._buffer[self._have :])
        except BlockingIOError:
            return []
        if not n:
            raise _Ended
        self._have += n
        out, pos = [], 0
        while self._have - pos >= p.OUT_HEADER.size:
            (length,) = p.U32.unpack_from(self._buffer, pos)
            if not p.OUT_HEADER.size <= length <= p.MAX_MESSAGE:
                raise _Ended  # not our protocol
            if self._have - pos < length:
                break
            out.append(self._buffer[pos : pos + length])
            pos += length
        self._used = pos
        return out

    _used = 0

    def _rest(self) -> None:
        if self._used:
            left = self._have - self._used
            self._buffer[:left] = self._buffer[self._used : self._have]
            self._have, self._used = left, 0


def _carry(fuse: int, sock: socket.socket, down: int) -> None:
    """Forward requests to ``sock`` and replies to ``fuse`` until either ends."""
    os.set_blocking(fuse, False)
    sock.setblocking(False)
    poll = select.epoll()
    poll.register(fuse, select.EPOLLIN)
    poll.register(sock, select.EPOLLIN)
    poll.register(down, select.EPOLLIN)
    buffer, answers = p.lazy_buffer(p.MAX_MESSAGE), _Answers(sock)
    unsent = buffer[:0]
    while True:
        for fd, events in poll.poll():
            if fd == down:
                raise _Ended
            if fd == fuse:
                if events & select.EPOLLERR:
                    raise _Ended  # unmounted or aborted
                if not unsent and (n := _read_request(fuse, buffer)):
                    unsent = _send(sock, buffer[:n])
                    if unsent:  # no further request until this one is out
                        poll.modify(fuse, 0)
                        poll.modify(sock, select.EPOLLIN | select.EPOLLOUT)
                continue
            if events & select.EPOLLOUT and unsent:
                unsent = _send(sock, unsent)
                if not unsent:
                    poll.modify(fuse, select.EPOLLIN)
                    poll.modify(sock, select.EPOLLIN)
            if events & ~select.EPOLLOUT:
                for message in answers.take():
                    _write_answer(fuse, message)


def _send(sock: socket.socket, data: memoryview) -> memoryview:
    """Send as much of ``data`` as fits, and return the rest."""
    try:
        return data[sock.send(data) :]
    except BlockingIOError:
        return data
