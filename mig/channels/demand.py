"""Detect through /proc, without touching the guest, whether one of its threads waits to read a given pipe or terminal.

/proc/TID/syscall shows a blocked thread's system call. Only x86-64 numbers are known, so a 32-bit guest never appears to wait.
"""

from __future__ import annotations

import contextlib
import os
import re
import struct
from collections.abc import Callable, Iterable, Iterator
from dataclasses import dataclass

from mig.kernel import procfs
from mig.kernel.epolls import EVENTPOLL

SOME = 4096
"""Bytes to forward when the guest waits in a call such as poll that gives no size: the capacity of a terminal line."""
O_NONBLOCK, O_ASYNC, O_ACCMODE = 0o4000, 0o20000, 3
_POLLIN = 0x001 | 0x040  # POLLIN, POLLRDNORM; EPOLL's bits are the same
_WATCHED = re.compile(rb"^tfd: +(\d+) events: +(\w+)", re.M)
_MAX_POLLED = 1 << 16  # descriptors of one poll or select that we look at

READ, POLL, READV, SELECT, SENDFILE, RESTART, EPOLL_WAIT = 0, 7, 19, 23, 40, 219, 232
PSELECT6, PPOLL, SPLICE, TEE, EPOLL_PWAIT, PREADV2, EPOLL_PWAIT2 = 270, 271, 275, 276, 281, 327, 441
_GONE = (FileNotFoundError, ProcessLookupError, PermissionError)


Matches = Callable[[int, int, str], bool]
"""A predicate: whether descriptor ``fd`` of ``pid``, with link ``target`` in /proc, is the wanted one. See :func:`pipe` and :func:`tty`."""


@dataclass(frozen=True)
class Demand:
    """One wait of the guest for up to ``count`` bytes of input.

    ``tid`` and ``sleeps`` (the thread's voluntary context switches) distinguish one wait from the next. Both are 0 for a descriptor that
    is read without blocking (O_NONBLOCK, O_ASYNC).
    """

    count: int
    tid: int = 0
    sleeps: int = 0


def pipe(inode: int) -> Matches:
    """Return a predicate that matches the descriptors of the pipe with this inode number."""
    name = f"pipe:[{inode}]"
    return lambda pid, fd, target: target == name


def tty(device: int) -> Matches:
    """Return a predicate that matches the descriptors of the terminal with this device number, and of /dev/tty.

    The link is checked first, because ``stat`` on a file of the guest could cause a request to home.
    """
    looks = re.compile(r"(^|/)pts/\d+$|/dev/(tty\w*|console)$")

    def matches(pid: int, fd: int, target: str) -> bool:
        if not looks.search(target):
            return False
        st = os.stat(f"/proc/{pid}/fd/{fd}")
        return st.st_rdev in (device, os.makedev(5, 0))

    return matches


def waiting(pids: Iterable[int], matches: Matches) -> Iterator[Demand]:
    """Yield each wait of a thread of ``pids`` on a matching descriptor, skipping processes that exit meanwhile."""
    for pid in map(procfs.live_thread, pids):
        with contextlib.suppress(*_GONE):
            targets = procfs.targets([pid]).get(pid, {})
            if not (fds := _descriptors(pid, targets, matches)):
                continue
            readable = _with_epolls(pid, set(fds), [fd for fd, target in targets.items() if target == EVENTPOLL])
            for tid in os.listdir(f"/proc/{pid}/task"):
                with contextlib.suppress(*_GONE):
                    count = _waits(pid, int(tid), readable)
                    if count:
                        yield Demand(count, int(tid), _sleeps(pid, int(tid)))
            if any(flags & (O_NONBLOCK | O_ASYNC) for flags in fds.values()):
                yield Demand(SOME)


def _descriptors(pid: int, targets: dict[int, str], matches: Matches) -> dict[int, int]:
    """Return the flags of the matching readable descriptors, by descriptor number."""
    found = {}
    for fd, target in targets.items():
        with contextlib.suppress(*_GONE):
            if matches(pid, fd, target):
                flags = _fdinfo_flags(pid, fd)
                if flags & O_ACCMODE != os.O_WRONLY:
                    found[fd] = flags
    return found


def _fdinfo_flags(pid: int, fd: int) -> int:
    return int(procfs.read(f"/proc/{pid}/fdinfo/{fd}").partition(b"flags:")[2].split()[0], 8)


def _sleeps(pid: int, tid: int) -> int:
    return int(procfs.status_lines(pid, b"voluntary_ctxt_switches", tid=tid)[0][0])


def _waits(pid: int, tid: int, fds: set[int]) -> int:
    """Return how many bytes thread ``tid`` waits to read from one of ``fds``, or 0 if it is doing something else."""
    if (call := procfs.syscall(pid, tid)) is None:
        return 0
    nr, a = call.nr, call.args
    if nr == READ:
        return a[2] if _fd(a[0]) in fds else 0
    if nr in (READV, PREADV2, TEE, EPOLL_WAIT, EPOLL_PWAIT, EPOLL_PWAIT2):
        return SOME if _fd(a[0]) in fds else 0
    if nr == SPLICE:
        return a[4] if _fd(a[0]) in fds else 0
    if nr == SENDFILE:
        return a[3] if _fd(a[1]) in fds else 0
    if nr in (POLL, PPOLL, RESTART):  # RESTART: a poll that a signal or the freezer interrupted keeps its arguments
        return SOME if _in_poll(pid, a[0], a[1], fds) else 0
    if nr in (SELECT, PSELECT6):
        return SOME if _in_select(pid, a[1], _fd(a[0]), fds) else 0
    return 0


def _fd(word: int) -> int:
    """Extract a descriptor from a register, whose upper 32 bits are undefined."""
    return word & 0xFFFFFFFF


def _memory(pid: int, address: int, n: int) -> bytes:
    fd = os.open(f"/proc/{pid}/mem", os.O_RDONLY | os.O_CLOEXEC)
    try:
        return os.pread(fd, n, address)
    except (OSError, OverflowError):
        return b""  # not a pointer: a restarted call of another kind
    finally:
        os.close(fd)


def _in_poll(pid: int, address: int, n: int, fds: set[int]) -> bool:
    if not 0 < n <= _MAX_POLLED:
        return False
    table = _memory(pid, address, n * 8)
    return len(table) == n * 8 and any(fd in fds and events & _POLLIN for fd, events, _ in struct.iter_unpack("<ihh", table))


def _in_select(pid: int, address: int, n: int, fds: set[int]) -> bool:
    if not address or not 0 < n <= _MAX_POLLED:
        return False
    bits = int.from_bytes(_memory(pid, address, (n + 7) // 8), "little")
    return any(fd < n and bits >> fd & 1 for fd in fds)


def _with_epolls(pid: int, fds: set[int], epolls: list[int]) -> set[int]:
    """Return ``fds`` and those of ``epolls`` that become readable with them. One event loop may be nested in another."""
    watched = {}
    for epoll in epolls:
        with contextlib.suppress(*_GONE):
            entries = _WATCHED.findall(procfs.read(f"/proc/{pid}/fdinfo/{epoll}"))
            watched[epoll] = {int(fd) for fd, events in entries if int(events, 16) & _POLLIN}
    while more := {epoll for epoll, its in watched.items() if its & fds} - fds:
        fds = fds | more
    return fds
