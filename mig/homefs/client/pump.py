"""Pumps: processes on the host that forward whole FUSE messages between /dev/fuse and a connection without interpreting them.

Each connection has its own process, to avoid a shared interpreter lock, and its own clone of the device.  A pump keeps reading replies
while its send buffer is full, because the server may be blocked sending them.
"""

from __future__ import annotations

import errno
import mmap
import os
import select
import signal
import socket
import threading
from collections.abc import Iterable

from mig.homefs import protocol as p
from mig.kernel import libc
from mig.kernel.ready import readable

_GONE = (errno.ENODEV, errno.ECONNABORTED)
"""Errors of /dev/fuse that mean the file system was unmounted or aborted."""
_UNWANTED = (errno.ENOENT, errno.EINVAL)
"""Harmless errors of writing to /dev/fuse: the request was interrupted, or the node is not cached."""
_LOOK_S = 4.0
_GRACE_S = 1.0
"""Seconds allowed for the guest to receive its own SIGKILL after the pump's parent was killed."""


class _Ended(Exception):
    """The mount or the connection is gone."""


class Generations:
    """Shared memory, open as ``fd``, in which the notification pump counts each node's invalidations for the relay's cache."""

    def __init__(self) -> None:
        self.fd = os.memfd_create("mig-generations")
        try:
            os.ftruncate(self.fd, size := p.U64.size + p.GENERATIONS * p.U32.size)
            self._memory = mmap.mmap(self.fd, size)
        except OSError:
            os.close(self.fd)
            raise
        self._memory[: p.U64.size] = os.urandom(p.U64.size)  # identifies the mount

    def increment(self, node: int) -> None:
        """Make the relay's cached replies for ``node`` invalid."""
        with memoryview(self._memory)[p.U64.size :].cast("I") as counters:  # struct.pack_into would store a zero first
            counters[node % p.GENERATIONS] = (counters[node % p.GENERATIONS] + 1) & 0xFFFFFFFF

    def close(self) -> None:
        """Release this process's mapping and descriptor."""
        self._memory.close()
        os.close(self.fd)


def spawn(
    fuse: int, sock: socket.socket, down: int, *, notified: tuple[str, Generations] | None = None, held: int = -1,
    clones: Iterable[int] = (),
) -> int:  # fmt: skip
    """Fork a pump between the device ``fuse`` and ``sock``, and return its PID.

    The pump exits when the connection, the mount or its parent ends, or when the eventfd ``down`` is signalled; it then signals ``down``
    itself.  With ``notified`` it forwards the notifications of that mount point and aborts the mount on exit; once the eventfd ``held``
    is signalled, it does so only after its parent has died.  ``clones`` of the device stay open in the pump for the parent to take.
    """
    parent = os.getpid()
    pid = os.fork()
    if pid:
        return pid
    status = 1
    try:
        if notified:
            up = os.pidfd_open(parent)
            _become_plain(fuse, sock.fileno(), down, up, held, *clones)
            _carry_notifications(fuse, sock, down, _Parent(parent, up), held, *notified)
        else:
            libc.pdeathsig()
            if os.getppid() == parent:
                _become_plain(fuse, sock.fileno(), down)
                _carry(fuse, sock, down)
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
    for s in (signal.SIGTERM, signal.SIGHUP, signal.SIGCHLD):
        signal.signal(s, signal.SIG_DFL)
    signal.signal(signal.SIGINT, signal.SIG_IGN)
    signal.pthread_sigmask(signal.SIG_SETMASK, ())
    low = 3
    for fd in sorted(keep):
        if fd > low:
            os.closerange(low, fd)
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


class _Parent:
    """The pump's parent, which owns the mount.

    If it is killed while a thread waits for an unresponsive home, it cannot exit until the mount is aborted, and its pidfd does not
    become readable.
    """

    def __init__(self, pid: int, end: int) -> None:
        self.end = end
        self._stat = f"/proc/{pid}/stat"

    def is_over(self, seconds: float) -> bool:
        """Wait up to ``seconds`` for the parent to exit, and return whether it is dead."""
        return bool(readable(self.end, seconds=seconds)) or self._is_dead()

    def _is_dead(self) -> bool:
        try:
            with open(self._stat, "rb") as f:
                return f.read().rpartition(b")")[2].split()[0] in (b"Z", b"X")
        except (FileNotFoundError, ProcessLookupError):
            return True


def _carry_notifications(
    fuse: int, sock: socket.socket, down: int, parent: _Parent, held: int, where: str, generations: Generations
) -> None:
    """Forward notifications in a thread, and abort the mount when it is down or the parent has died.

    That thread can hang: to invalidate a page, the kernel waits for a pending read of it.  Once the other pumps are gone, only the abort
    ends that wait, because this descriptor keeps the FUSE connection alive.
    """
    threading.Thread(target=_notify, args=(fuse, sock, down, generations), daemon=True).start()
    poll = select.poll()
    poll.register(down, select.POLLIN)
    poll.register(parent.end, select.POLLIN)
    while not poll.poll(_LOOK_S * 1000) and not parent.is_over(0):
        pass
    if readable(held, seconds=0):
        while not parent.is_over(_LOOK_S):
            pass
        readable(parent.end, seconds=_GRACE_S)
    abort(where)


def abort(where: str) -> None:
    """Abort the mount at ``where``, which fails all pending and future accesses."""
    try:
        libc.umount2(where, libc.MNT_FORCE)
    except OSError as e:
        if e.errno not in (errno.EBUSY, errno.EINVAL, errno.ENOENT):  # it stays where it is used; not mounted any more
            raise


def _notify(fuse: int, sock: socket.socket, down: int, generations: Generations) -> None:
    """Write notifications to the kernel, and acknowledge each barrier once those before it are processed.

    Notifications need their own connection: to invalidate an entry the kernel takes the directory's lock, whose holder may be waiting
    for a reply queued behind the notification.
    """
    answers = _Answers(sock)
    try:
        while True:
            for message in answers.take():
                _, code, unique = p.OUT_HEADER.unpack_from(message)
                if code == p.NOTIFY_BARRIER and unique == 0:
                    sock.send(p.BARRIER_ACK)
                    continue
                if code == p.NOTIFY_INVAL_INODE:
                    generations.increment(p.U64.unpack_from(message, p.OUT_HEADER.size)[0])
                _write_answer(fuse, message)
    except (_Ended, OSError):
        os.eventfd_write(down, 1)
