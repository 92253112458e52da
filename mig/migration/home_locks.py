"""Release the flock(2) locks of processes at home for a move, and retake them if the move is aborted.

A frozen process cannot unlock, but the lock belongs to the open file description, which ``pidfd_getfd`` duplicates. Record locks (fcntl)
belong to the process and cannot be released from outside, so home's file server lets the guest inherit those.
"""

from __future__ import annotations

import contextlib
import fcntl
import functools
import os
import re
import time
from collections.abc import Callable, Iterable

from mig import losses, timeouts
from mig.errors import MigError
from mig.kernel import filelocks, libc, procfs
from mig.records import record

_LINE = re.compile(r"^lock:\s+\d+: (FLOCK|POSIX|OFDLCK)\s+\S+\s+(READ|WRITE)", re.M)


@record()
class Flock:
    """A released lock. ``fd`` is our duplicate of the open file description that held it."""

    fd: int
    exclusive: bool


def check_handover(locks: Iterable[tuple[int, int, filelocks.Lock]]) -> None:
    """Raise :class:`MigError` if a waiter could get a part of one of these record locks (pid, fd, lock) while it changes owner."""
    exclusive = [(pid, fd, lock) for pid, fd, lock in locks if lock[0] == filelocks.F_WRLCK]
    file_of, may_read = functools.cache(filelocks.file_of), functools.cache(filelocks.may_read)
    for waiter, file, wanted in filelocks.waiters() if exclusive else ():
        for pid, fd, lock in exclusive:
            if filelocks.is_exposed(lock, wanted, reads=may_read(pid, fd)) and file_of(pid, fd) == file:
                who, path = f"process {waiter}" if waiter > 0 else "another process", procfs.readlink(f"/proc/{pid}/fd/{fd}")
                raise MigError(
                    f"{who} waits for a part of its write lock on {path}, and could get that during the move",
                    hint="try again when the lock has been released",
                )


def check_record_locks(pids: Iterable[int]) -> None:
    """Apply :func:`check_handover` to the record locks of these frozen processes."""
    check_handover((pid, fd, lock) for pid in pids for fd, locks in filelocks.records(pid).items() for lock in locks)


def scan(pids: Iterable[int]) -> tuple[list[tuple[int, int, bool]], list[tuple[int, int]]]:
    """Return (pid, fd, exclusive) for every flock of these processes, and (pid, fd) for every descriptor with record locks."""
    flocks: list[tuple[int, int, bool]] = []
    records: list[tuple[int, int]] = []
    for p in pids:
        try:
            fds = sorted(int(x) for x in os.listdir(f"/proc/{p}/fdinfo"))
        except FileNotFoundError:
            continue
        for fd in fds:
            try:
                for kind, mode in _LINE.findall(procfs.read(f"/proc/{p}/fdinfo/{fd}").decode(errors="replace")):
                    if kind == "FLOCK":
                        flocks.append((p, fd, mode == "WRITE"))
                    else:
                        records.append((p, fd))
            except FileNotFoundError:
                continue  # closed meanwhile
    return flocks, records


def release(pids: Iterable[int], note: Callable[[list[tuple[int, int, bool]]], None] = lambda held: None) -> list[Flock]:
    """Release every flock of the frozen processes ``pids``. ``note`` is called with the list first, for the journal."""
    out: list[Flock] = []
    held = scan(pids)[0]
    note(held)
    for p, fd, exclusive in held:
        copy = libc.pidfd_getfd(p, fd)
        fcntl.flock(copy, fcntl.LOCK_UN)  # a second descriptor of one description unlocks what is unlocked: harmless
        out.append(Flock(copy, exclusive))
    return out


def take_again(held: list[Flock]) -> None:
    """Retake the released locks after an aborted move, before the thaw. A lock that another process took meanwhile is reported as lost."""
    deadline = time.monotonic() + timeouts.LOCK_HOLDER()
    for h in held:
        while not _taken(h):
            if time.monotonic() >= deadline:
                losses.report("another process took one of its file locks during a move that failed, and it runs on without that")
                break
            time.sleep(0.01)
    forget(held)


def _taken(h: Flock) -> bool:
    try:
        fcntl.flock(h.fd, (fcntl.LOCK_EX if h.exclusive else fcntl.LOCK_SH) | fcntl.LOCK_NB)
    except BlockingIOError:
        return False
    return True


def found_again(held: Iterable[tuple[int, int, bool]]) -> list[Flock]:
    """Rebuild the released locks of a dead agent from its journal entries, skipping descriptors that no longer exist."""
    out = []
    for p, fd, exclusive in held:
        with contextlib.suppress(OSError):
            out.append(Flock(libc.pidfd_getfd(p, fd), exclusive))
    return out


def forget(held: list[Flock]) -> None:
    """Close our duplicates of the released locks, which the guest now holds through home's file server."""
    for h in held:
        os.close(h.fd)
    held.clear()
