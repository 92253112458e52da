"""``python -m mig.deputy.release_locks FD PID …``: make the frozen originals of a migrated guest release their fcntl locks.

Only the owning process can release them, so the calls are injected into one of its threads. Home's file server is waiting to take these
locks for the guest. Other waiters are kept out even if they have waited longer (:func:`mig.kernel.filelocks.hand_over`).
"""

from __future__ import annotations

import contextlib
import os
import socket
import struct
import sys
import time
from collections.abc import Awaitable, Callable, Collection, Iterator

from mig import losses, process_names, spawn, timeouts, wire
from mig.deputy.remote_syscalls import injecting
from mig.kernel.filelocks import F_UNLCK, F_WRLCK, Lock, hand_over, length, may_read, records
from mig.kernel.libc import process_vm_readv, process_vm_writev
from mig.kernel.ptrace import Tracee, TraceeDied
from mig.messages.release_locks import AskTable, Table
from mig.model import HeldLock

F_GETLK, F_SETLK = 5, 6
FLOCK = struct.Struct("hhqqi4x")  # l_type, l_whence, l_start, l_len, l_pid
POLL_S = 0.0002
_PATIENCE_S, _MAX_PATIENCE_S = 0.0005, 0.5
"""Seconds to wait for the file server before its table is fetched: for each lock of the process, and at most."""


async def hand_over_all(pids: Collection[int], table: Callable[[], Awaitable[list[HeldLock]]]) -> None:
    """Hand the fcntl locks of these frozen processes to the file server, using a helper process.

    ``table`` fetches the file server's list of the guest's locks.
    """
    if not (holders := [p for p in pids if records(p)]):
        return
    ours, theirs = socket.socketpair()
    ours.setblocking(False)
    with ours:
        with theirs:
            helper = spawn.start(
                "mig.deputy.release_locks", str(theirs.fileno()), *map(str, holders), fds=[theirs.fileno()], own_group=True
            )
        with contextlib.suppress(EOFError, OSError):  # it has ended, or cannot be told more
            while await wire.arecv(ours):
                await wire.asend(ours, **Table(locks=await table()).to_map())
    await spawn.ended(helper.pid)
    if status := helper.wait():
        losses.report(f"its record locks may have gone to other processes in a move, because their handover ended with status {status}")


def _hand_over_process(pid: int, table: Callable[[], list[HeldLock]]) -> None:
    """Hand over all fcntl locks of one frozen process. Raises ``OSError``."""
    held = records(pid)
    wanted = _WantedLocks(table, min(_PATIENCE_S * sum(map(len, held.values())), _MAX_PATIENCE_S))
    with injecting(pid) as (thread, scratch):
        for fd, locks in held.items():
            hand = _TracedHolder(OwnLocks(thread, scratch, fd), wanted)
            for lock in locks:
                _wait(hand_over(hand, lock))


class OwnLocks:
    """A traced process's fcntl locks on one file, changed by injected calls. ``at`` is scratch memory in that process."""

    def __init__(self, thread: Tracee, at: int, fd: int) -> None:
        self._thread, self._at, self._fd = thread, at, fd
        self.path = f"/proc/{thread.tid}/fd/{fd}"
        self.reads = may_read(thread.tid, fd)

    def set(self, lock: Lock) -> None:
        """Take, change or release (F_UNLCK) a lock. Raises ``OSError``, with ``EAGAIN`` if another process holds it."""
        self._call(F_SETLK, lock)

    def free(self, lock: Lock) -> bool:
        """Return whether no other process holds a conflicting lock."""
        return self._call(F_GETLK, lock) == F_UNLCK

    def _call(self, command: int, lock: Lock) -> int:
        kind, start, end = lock
        process_vm_writev(self._thread.tid, self._at, FLOCK.pack(kind, os.SEEK_SET, start, length(start, end), 0))
        self._thread.syscall("fcntl", self._fd, command, self._at)
        return int(FLOCK.unpack(process_vm_readv(self._thread.tid, self._at, FLOCK.size))[0])


class _WantedLocks:
    """A cache of the guest's record locks. A range that it has unlocked is never promised again, so a stale copy only delays."""

    def __init__(self, table: Callable[[], list[HeldLock]], patience_s: float) -> None:
        self._table, self._patience_s = table, patience_s
        self._rows: dict[tuple[int, int], list[HeldLock]] = {}
        self._fetched_at = 0.0

    def overlaps(self, file: tuple[int, int], lock: Lock, since: float) -> bool:
        """Return whether the guest may still conflict with ``lock``, for which the caller has waited ``since`` a monotonic time."""
        kind, start, end = lock
        rows = (r for r in self._rows.get(file, ()) if kind == F_WRLCK or r["type"] == "write")
        if self._fetched_at and not any(r["start"] <= end and (not r["len"] or start < r["start"] + r["len"]) for r in rows):
            return False
        if time.monotonic() > max(since, self._fetched_at) + self._patience_s:
            self._rows = {}
            for r in self._table():
                if r["kind"] != "flock":
                    self._rows.setdefault((r["dev"], r["ino"]), []).append(r)
            self._fetched_at = time.monotonic()
        return True


class _TracedHolder:
    """The :class:`mig.kernel.filelocks.LockHolder` through which a traced process hands its locks to the file server."""

    def __init__(self, locks: OwnLocks, wanted: _WantedLocks) -> None:
        self.reads, self.set, self._locks, self._wanted = locks.reads, locks.set, locks, wanted
        st = os.stat(locks.path)
        self._file, self._since = (st.st_dev, st.st_ino), time.monotonic()

    def free(self, lock: Lock) -> bool:
        """Return whether the file server has yet to take this range. False also if the guest has unlocked or downgraded it meanwhile."""
        return self._locks.free(lock) and self._wanted.overlaps(self._file, lock, self._since)


def _wait(heir: Iterator[None]) -> None:
    deadline = time.monotonic() + timeouts.LOCKS_TAKEN()
    for _ in heir:
        if time.monotonic() > deadline:
            raise TimeoutError("home's file server does not take them")
        time.sleep(POLL_S)


def main() -> None:
    """Hand over the locks of each process on the command line. Exit with 1 if any of them fails."""
    agent, status = socket.socket(fileno=int(sys.argv[1])), 0

    def table() -> list[HeldLock]:
        wire.send(agent, **AskTable().to_map())
        return Table.from_map(wire.recv(agent)).locks

    for pid in map(int, sys.argv[2:]):
        try:
            _hand_over_process(pid, table)
        except (OSError, TraceeDied, EOFError) as e:
            print(f"process {pid}: its record locks are not handed over: {e}", file=sys.stderr)
            status = 1
    sys.exit(status)


if __name__ == "__main__":
    process_names.run_main(main)
