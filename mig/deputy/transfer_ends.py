"""Non-blocking I/O on another process's pipe, stream socket or terminal, which leaves the descriptor's flags alone."""

from __future__ import annotations

import contextlib
import errno
import fcntl
import os
import select
import socket
import stat
import struct
from collections.abc import Iterator

from mig.kernel import libc, procfs

MAX_PIPE_SIZE = 1 << 20
"""The pipe capacity, in bytes, that is available on every node: the kernel's default limit without CAP_SYS_RESOURCE."""
MAX_TCP_GROWTH = 16 << 20
_SO_SNDBUFFORCE, _SO_BUF_LOCK = 32, 72
_TTY, _PTMX = os.makedev(5, 0), os.makedev(5, 2)
_TERMINAL_MAJORS = (4, 5, *range(136, 144))
_REOPEN = os.O_WRONLY | os.O_NONBLOCK | os.O_NOCTTY | os.O_CLOEXEC


class End:
    """The descriptor ``fd`` of the thread ``tid``. This base class is a terminal that can be reopened."""

    noun = "terminal"
    room = 0
    """Bytes that can be written even if nobody reads, because the buffer can be enlarged."""

    def __init__(self, tid: int, fd: int) -> None:
        self._tid, self._fd = tid, fd

    @contextlib.contextmanager
    def opened(self) -> Iterator[int]:
        """Provide our own descriptor for :meth:`write`. Raises ``OSError``."""
        fd = self._open()
        try:
            yield fd
        finally:
            os.close(fd)

    def _open(self) -> int:
        return os.open(f"/proc/{self._tid}/fd/{self._fd}", _REOPEN)

    def _duplicate(self) -> int:
        return libc.pidfd_getfd(procfs.status(self._tid).tgid, self._fd)

    def write(self, fd: int, data: bytes) -> int:
        """Write as much as fits now, and return the count. Raises ``BlockingIOError`` if nothing does."""
        return os.write(fd, data)


class _Pipe(End):
    noun, room = "pipe", MAX_PIPE_SIZE

    def write(self, fd: int, data: bytes) -> int:
        while True:
            try:
                return os.write(fd, data)
            except BlockingIOError:
                if not _widen(fd, len(data)):
                    raise


def _widen(fd: int, more: int) -> bool:
    """Enlarge the pipe by up to ``more`` bytes. Return False if it cannot grow."""
    size = fcntl.fcntl(fd, fcntl.F_GETPIPE_SZ)
    if size >= MAX_PIPE_SIZE:
        return False
    try:
        return fcntl.fcntl(fd, fcntl.F_SETPIPE_SZ, min(MAX_PIPE_SIZE, size + more)) > size
    except OSError:
        return False  # the limit is lower here


class _SharedTerminal(End):
    """/dev/tty or a pty master. Reopening it would give another terminal, so the blocking descriptor is used."""

    def _open(self) -> int:
        return self._duplicate()

    def write(self, fd: int, data: bytes) -> int:
        poll, done = select.poll(), 0
        poll.register(fd, select.POLLOUT)
        while done < len(data) and (events := poll.poll(0)):  # POLLOUT promises room for one character
            if events[0][1] != select.POLLOUT:
                if done:
                    break
                raise OSError(errno.EIO, "the terminal was hung up")
            done += os.write(fd, data[done : done + 1])
        if not done:
            raise BlockingIOError(errno.EAGAIN, "the terminal is full")
        return done


class StreamSocket(End):
    """A TCP or unix stream socket. Its send buffer is enlarged while it is :meth:`opened`."""

    noun = "socket"

    def __init__(self, tid: int, fd: int) -> None:
        super().__init__(tid, fd)
        with socket.socket(fileno=self._duplicate()) as s:
            self._socket = s
            self.is_stream = s.type == socket.SOCK_STREAM and s.family in (socket.AF_UNIX, socket.AF_INET, socket.AF_INET6)
            self.is_unix = s.family == socket.AF_UNIX
        self.room = MAX_PIPE_SIZE if self.is_unix else MAX_TCP_GROWTH

    @contextlib.contextmanager
    def opened(self) -> Iterator[int]:
        """Provide our own descriptor for :meth:`write` and :meth:`read`. Raises ``OSError``."""
        with socket.socket(fileno=self._duplicate()) as s:
            size, locks = (s.getsockopt(socket.SOL_SOCKET, option) for option in (socket.SO_SNDBUF, _SO_BUF_LOCK))
            self._socket = s
            try:
                s.setsockopt(socket.SOL_SOCKET, _SO_SNDBUFFORCE, size // 2 + self.room)  # the kernel doubles it, for its overhead
            except PermissionError:  # a container without CAP_NET_ADMIN: the reader has to make room
                yield s.fileno()
                return
            try:
                yield s.fileno()
            finally:
                s.setsockopt(socket.SOL_SOCKET, _SO_SNDBUFFORCE, size // 2)
                s.setsockopt(socket.SOL_SOCKET, _SO_BUF_LOCK, locks)

    def write(self, fd: int, data: bytes) -> int:
        """As :meth:`End.write`. A receiver with SO_PASSCRED gets the process's credentials, not ours."""
        self._check(fd)
        flags = socket.MSG_DONTWAIT | socket.MSG_NOSIGNAL
        if self.is_unix:
            who = procfs.status(self._tid)
            sender = socket.SOL_SOCKET, socket.SCM_CREDENTIALS, struct.pack("iII", who.tgid, who.uids[0], who.gids[0])
            return self._socket.sendmsg([data], [sender], flags)
        try:  # TCP appends to its last segment even if the buffer is overfull, so each freeze would have another write to complete
            return self._socket.send(data, flags | socket.MSG_EOR)
        except OSError as e:
            if e.errno != errno.EOPNOTSUPP:  # kernel TLS on older kernels
                raise
            return self._socket.send(data, flags)

    def read(self, fd: int, size: int, *, keeps_control: bool) -> bytes:
        """Read up to ``size`` bytes; b"" at the end of the stream. Raises ``BlockingIOError``.

        With ``keeps_control``, data that comes with descriptors or credentials stays unread: only the process itself can receive those.
        """
        self._check(fd)
        if keeps_control and self.is_unix:
            data, _, flags, _ = self._socket.recvmsg(size, 0, socket.MSG_DONTWAIT | socket.MSG_PEEK)
            if flags & socket.MSG_CTRUNC:
                raise BlockingIOError(errno.EAGAIN, "ancillary data is next")
            size = len(data)
        return self._socket.recv(size, socket.MSG_DONTWAIT)

    @staticmethod
    def _check(fd: int) -> None:
        """Raise ``OSError`` if an error is pending, which our call would take away from the process."""
        poll = select.poll()
        poll.register(fd, 0)
        if any(events & select.POLLERR for _, events in poll.poll(0)):
            raise OSError(errno.EIO, "the connection has failed")


def is_blocking(tid: int, fd: int) -> bool:
    """Return whether the descriptor lacks O_NONBLOCK. Raises ``ProcessLookupError``."""
    return not procfs.descriptor(tid, fd).flags & os.O_NONBLOCK


def blocking_end(tid: int, fd: int) -> End | None:
    """Return the descriptor as an :class:`End` if it is in blocking mode and a transfer on it can be cut short, otherwise None."""
    try:
        st = os.stat(f"/proc/{tid}/fd/{fd}")
        is_terminal = stat.S_ISCHR(st.st_mode) and os.major(st.st_rdev) in _TERMINAL_MAJORS
        if not (is_terminal or stat.S_ISFIFO(st.st_mode) or stat.S_ISSOCK(st.st_mode)) or not is_blocking(tid, fd):
            return None
        if stat.S_ISSOCK(st.st_mode):
            return end if (end := StreamSocket(tid, fd)).is_stream else None
    except OSError as e:
        if e.errno in (errno.ENOENT, errno.ESRCH, errno.EBADF, errno.ENOTSOCK):  # closed, or the thread has exited
            return None
        raise
    return (_SharedTerminal if st.st_rdev in (_TTY, _PTMX) else End)(tid, fd) if is_terminal else _Pipe(tid, fd)
