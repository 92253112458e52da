"""Operations on named pipes (FIFOs) that other processes may be using at the same time."""

from __future__ import annotations

import contextlib
import fcntl
import os
import stat
import termios
import time
from collections.abc import Iterable, Iterator

from mig.kernel import libc
from mig.kernel.ready import readable

Key = tuple[int, int]
"""A device and an inode."""
_ATTEMPTS, _REFILL_S = 20, 0.002


def named(pid: int) -> Iterator[tuple[int, os.stat_result]]:
    """Yield each descriptor of ``pid`` that is a FIFO with a name, and its status."""
    with contextlib.suppress(FileNotFoundError, ProcessLookupError):
        for fd in os.listdir(f"/proc/{pid}/fd"):
            with contextlib.suppress(FileNotFoundError):
                link = f"/proc/{pid}/fd/{fd}"
                if os.readlink(link).startswith("/") and stat.S_ISFIFO((st := os.stat(link)).st_mode) and st.st_nlink:
                    yield int(fd), st


def survey(pids: Iterable[int]) -> dict[Key, tuple[str, bool]]:
    """Return a link in /proc to each FIFO of these frozen processes, and whether they all still await its first writer.

    Such readers opened it with ``O_NONBLOCK``. They poll as hung up only once a writer has come and gone. Raises ``OSError``.
    """
    found: dict[Key, tuple[str, bool]] = {}
    for pid in pids:
        for fd, st in named(pid):
            link, awaits = found.get(key := (st.st_dev, st.st_ino), (f"/proc/{pid}/fd/{fd}", True))
            found[key] = link, awaits and _awaits_writer(pid, fd)
    return found


def _awaits_writer(pid: int, fd: int) -> bool:
    ours = libc.pidfd_getfd(pid, fd)
    try:
        is_reader = fcntl.fcntl(ours, fcntl.F_GETFL) & (os.O_ACCMODE | os.O_PATH) == os.O_RDONLY
        return is_reader and _peek(ours) == b"" and not readable(ours, seconds=0)
    finally:
        os.close(ours)


def _peek(fd: int) -> bytes | None:
    """Return the unread data without removing it. If there is none, return b"" at the end of file, and otherwise None."""
    r, w = os.pipe()
    try:
        _resize(w, size := fcntl.fcntl(fd, fcntl.F_GETPIPE_SZ))
        return os.read(r, libc.tee(fd, w, size, os.SPLICE_F_NONBLOCK))
    except BlockingIOError:
        return None
    finally:
        os.close(r)
        os.close(w)


def peek_as_writer(fd: int) -> bytes:
    """Return the unread data of a write-only descriptor's pipe without removing it."""
    if not has_data(fd):
        return b""
    reader = os.open(f"/proc/self/fd/{fd}", os.O_RDONLY | os.O_NONBLOCK | os.O_CLOEXEC)
    try:
        return _peek(reader) or b""
    finally:
        os.close(reader)


def has_data(fd: int) -> bool:
    """Return whether there is unread data."""
    return any(fcntl.ioctl(fd, termios.FIONREAD, bytes(4)))


def take(fd: int, n: int) -> bytes:
    """Read up to ``n`` bytes from a non-blocking descriptor, in one atomic step."""
    try:
        return os.read(fd, n)
    except BlockingIOError:
        return b""


def _resize(fd: int, size: int) -> None:
    with contextlib.suppress(OSError):  # above pipe-max-size, or too full to shrink; the next write is short then
        fcntl.fcntl(fd, fcntl.F_SETPIPE_SZ, size)


def prepend(fd: int, data: bytes, size: int) -> tuple[bytes, bool]:
    """Put ``data`` ahead of the unread data of a non-blocking ``O_RDWR`` descriptor, and give the pipe ``size`` bytes, or what it needs.

    Return the bytes that have not fitted, and whether all is in order. Nothing can hold off other writers, so this empties the pipe,
    refills it at once, and starts again if another write has come in between.
    """
    if not data:
        _resize(fd, size)
        return b"", True
    at = written = 0
    for _ in range(_ATTEMPTS):
        queued = memoryview(take(fd, fcntl.fcntl(fd, fcntl.F_GETPIPE_SZ)))
        parts = memoryview(data), queued[:at], queued[at + written :]  # without what the last attempt has written
        was_read = len(queued) < at + written
        _resize(fd, max(size, sum(map(len, parts))))
        try:
            written = os.writev(fd, parts)
        except BlockingIOError:
            written = 0
        data = b"".join(parts)
        at = (_peek(fd) or b"").find(data[:written])  # -1 if a reader has begun to take it
        if was_read or at < 0 or (at, written) == (0, len(data)):
            return data[written:], written == len(data) and not was_read
        time.sleep(_REFILL_S)  # a writer that sleeps on a full pipe is slower than one that runs
    return data[written:], False
