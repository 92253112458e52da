"""Coherence for files that the guest has mapped while a process at home uses them too.

Two machines cannot share mapped memory.  The host therefore caches no page of a shared file for mappings, and each page fault arrives as
a READ that no read(2) caused.  That READ waits for the home agent's decision.  If home uses the same memory, the agent freezes the guest
before it sees the reply and brings it home, where the fault repeats.

A page that the guest was about to write comes back dirty but unchanged, and home may have written it meanwhile.  Of such pages only the
bytes that differ from the reply are written back.
"""

from __future__ import annotations

import errno
import os
import threading
import time
from collections.abc import Callable
from typing import Protocol

from mig.homefs import threads
from mig.homefs.coherence.find_openers import Found
from mig.homefs.coherence.writeback_errors import WritebackErrors
from mig.homefs.guest import Key
from mig.kernel import procfs
from mig.kernel.fullio import pread_all, pwrite_all

CREDIT_S = 0.05
"""Seconds after a thread's GETATTR for read(2) during which its READs are attributed to that call."""
LOOK_S = 0.1
"""Seconds after such a read until the check whether the guest also maps the file."""
_STEP = 64

Runs = list[tuple[int, int]]
"""Byte ranges as (start, end), with the end exclusive."""


class Ask(Protocol):
    """A callback that asks whether the guest maps a file that process ``pid`` at home uses.  ``then`` receives True, in any thread, if
    it does; the guest is then frozen and will come home.
    """

    def __call__(self, key: Key, path: str, pid: int, then: Callable[[bool], None]) -> None: ...


class Listener(Protocol):
    """The receiver of the file server's one-way reports to the home agent."""

    def opened(self, key: Key, path: str, pid: int) -> None:
        """Report that process ``pid`` at home opens for writing a file that the guest may have mapped writable.

        A guest thread that sleeps on a futex in the file causes no page fault, and home's FUTEX_WAKE does not reach it.
        """

    def unwritten(self, why: str) -> None:
        """Report a failed write-back of dirty pages (:class:`WritebackErrors`)."""

    def warn(self, text: str, *, unreliable: bool) -> None:
        """Have the guest's user warned; ``unreliable`` also turns its exit status 0 into an error."""

    def own_pipe(self, key: Key, names: list[str]) -> None:
        """Report a named pipe that the guest may use on its host, and paths that lead to it."""


class NullListener:
    """A listener that ignores all reports, for a server without a home agent."""

    def opened(self, key: Key, path: str, pid: int) -> None:
        """Ignore the report of an open."""

    def unwritten(self, why: str) -> None:
        """Ignore the report of a failed write-back."""

    def warn(self, text: str, *, unreliable: bool) -> None:
        """Ignore a warning."""

    def own_pipe(self, key: Key, names: list[str]) -> None:
        """Ignore the report of a named pipe."""


def never_mapped(key: Key, path: str, pid: int, then: Callable[[bool], None]) -> None:
    """Answer that the file is not mapped, for a server without a home agent."""
    then(False)


class SharedMappings:
    """The handler of page faults and write-backs on one mount, for files that are shared with home."""

    def __init__(self, who_shares: Callable[[Key, Found], None], ask: Ask, unwritten: WritebackErrors) -> None:
        self._who_shares, self._ask, self.unwritten = who_shares, ask, unwritten
        self._reading: dict[Key, tuple[int, float]] = {}  # by file: which thread is in read(2), and since when
        self._looking: set[Key] = set()
        self._answers: dict[Key, list[tuple[int, bytes]]] = {}  # replies sent to a frozen guest: offset, data
        self._lock = threading.Lock()

    def begins_to_read(self, key: Key, pid: int) -> None:
        """Record that the guest's thread ``pid`` has entered read(2) on the file."""
        self._reading[key] = pid, time.monotonic()

    def reads(self, key: Key, pid: int, fd: int) -> bool:
        """Whether a READ for this thread comes from read(2)."""
        who, since = self._reading.get(key, (0, 0.0))
        if who != pid or time.monotonic() - since > CREDIT_S:
            return False
        with self._lock:
            if key in self._looking:
                return True
            self._looking.add(key)
        threads.start("mappers", self._look, key, fd, after_s=LOOK_S)
        return True

    def _look(self, key: Key, fd: int) -> None:
        self._looking.discard(key)
        self._reading.pop(key, None)
        self.touched(key, fd, lambda: None)

    def touched(self, key: Key, fd: int, then: Callable[[], None]) -> None:
        """Handle a page fault in a shared file, and call ``then`` when its READ may be answered."""

        def decided(comes: bool) -> None:
            if comes:
                with self._lock:
                    self._answers.setdefault(key, [])
            then()

        self._who_shares(key, lambda pid: self._ask(key, _path(fd), pid, decided) if pid else then())

    def answer(self, key: Key, fd: int, size: int, offset: int) -> bytes:
        """Read the data for a page fault, and remember it for :meth:`write_back` if the guest is coming home."""
        data = pread_all(fd, size, offset)
        with self._lock:
            if key in self._answers:
                self._answers[key].append((offset, data))
        return data

    def dropped(self, key: Key) -> None:
        """Forget the remembered data of a file whose pages the host has dropped."""
        self._answers.pop(key, None)

    def write_back(self, key: Key, fd: int, flags: int, data: memoryview, offset: int) -> int:
        """Write dirty pages through ``fd``, which was opened with ``flags``, skipping bytes that equal a remembered reply.

        Writes everything or raises ``OSError``, because the host's kernel would take a short count for success.
        """
        runs = [(0, len(data))]
        for at, was in self._answers.get(key, []):
            runs = _without_same(runs, data, was, at - offset)
        try:
            _write(fd, flags, data, offset, runs)
        except OSError as e:
            self.unwritten.failed(key, _path(fd), e.errno or errno.EIO)
            raise
        return len(data)


def _write(fd: int, flags: int, data: memoryview, offset: int, runs: Runs) -> None:
    if flags & os.O_APPEND:  # pwrite(2) would append
        fd = os.open(f"/proc/self/fd/{fd}", os.O_WRONLY | os.O_CLOEXEC)
    try:
        for start, end in runs:
            pwrite_all(fd, data[start:end], offset + start)
    finally:
        if flags & os.O_APPEND:
            os.close(fd)


def _path(fd: int) -> str:
    try:
        return procfs.readlink(f"/proc/self/fd/{fd}")
    except OSError:
        return ""  # closed meanwhile


def _without_same(runs: Runs, data: memoryview, was: bytes, shift: int) -> Runs:
    """Return the parts of ``runs`` in which ``data`` differs from ``was``, which starts ``shift`` bytes into ``data``."""
    out: Runs = []
    for start, end in runs:
        low, high = max(start, shift), min(end, shift + len(was))
        if low >= high:
            out.append((start, end))
            continue
        out += [(start, low)] if start < low else []
        out += _differing(data, was, shift, low, high)
        out += [(high, end)] if high < end else []
    return out


def _differing(data: memoryview, was: bytes, shift: int, low: int, high: int) -> Runs:
    out: Runs = []
    for a in range(low, high, _STEP):
        b = min(a + _STEP, high)
        if data[a:b] == was[a - shift : b - shift]:
            continue
        for i in range(a, b):
            if data[i] == was[i - shift]:
                continue
            if out and out[-1][1] == i:
                out[-1] = out[-1][0], i + 1
            else:
                out.append((i, i + 1))
    return out
