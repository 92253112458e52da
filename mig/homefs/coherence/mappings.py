"""Files that the guest has mapped into its memory while home shares them.

Mapped memory is one memory for all who map the file, which two machines cannot have.  So the host keeps nothing of a shared file for the
guest's mappings: each page that it touches is a READ that no read(2) asked for.  Such a READ waits until the home agent has found out what
it is.  If home uses the same memory, the agent has the guest stand still (so that nothing of it sees the answer) and brings it home, where
it touches the page again.

What a page was that the guest was about to write comes back unchanged, as a dirty page; meanwhile home may have written it.  So of such
pages only what differs from the answer is written.
"""

from __future__ import annotations

import errno
import os
import threading
import time
from collections.abc import Callable
from typing import Protocol

from mig.homefs.coherence.find_openers import Found
from mig.homefs.coherence.writeback_errors import Unwritten
from mig.homefs.guest import Key
from mig.kernel.fullio import pread_all, pwrite_all

CREDIT_S = 0.05
"""After the host's kernel has asked for the attributes for a read(2), READs of that thread are taken for it for so long."""
LOOK_S = 0.1
"""Then it is looked whether what was read is in mapped memory as well."""
_STEP = 64

Runs = list[tuple[int, int]]
"""(first byte, end)"""


class Ask(Protocol):
    """Process ``pid`` at home uses this file: find out whether the guest has it mapped.  ``then`` is called, in any thread, with True when
    it has, so that it stands still now and will come home."""

    def __call__(self, key: Key, path: str, pid: int, then: Callable[[bool], None]) -> None: ...


class Listener(Protocol):
    """What the home agent is told without an answer."""

    def opened(self, key: Key, path: str, pid: int) -> None:
        """Process ``pid`` at home opens a file for writing that the guest may have mapped writable.  A thread of the guest that sleeps on
        a futex in it touches no page, and home's FUTEX_WAKE does not reach it."""

    def unwritten(self, why: str) -> None:
        """See :class:`Unwritten`."""


class NobodyListens:
    """For a server without a home agent."""

    def opened(self, key: Key, path: str, pid: int) -> None:
        """See :class:`Listener`."""

    def unwritten(self, why: str) -> None:
        """See :class:`Listener`."""


def nobody_asks(key: Key, path: str, pid: int, then: Callable[[bool], None]) -> None:
    """For a server without a home agent."""
    then(False)


class Mapped:
    """The shared files of one mount."""

    def __init__(self, who_shares: Callable[[Key, Found], None], ask: Ask, unwritten: Unwritten) -> None:
        self._who_shares, self._ask, self.unwritten = who_shares, ask, unwritten
        self._reading: dict[Key, tuple[int, float]] = {}  # by file: which thread is in read(2), and since when
        self._looking: set[Key] = set()
        self._answers: dict[Key, list[tuple[int, bytes]]] = {}  # what was given to a guest that stands still: offset, data
        self._lock = threading.Lock()

    def begins_to_read(self, key: Key, pid: int) -> None:
        """Thread ``pid`` of the guest is in read(2)."""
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
        later = threading.Timer(LOOK_S, self._look, (key, fd))
        later.daemon = True
        later.start()
        return True

    def _look(self, key: Key, fd: int) -> None:
        self._looking.discard(key)
        self._reading.pop(key, None)
        self.touched(key, fd, lambda: None)

    def touched(self, key: Key, fd: int, then: Callable[[], None]) -> None:
        """``then`` is called when a READ that does not come from read(2) may be answered."""

        def decided(comes: bool) -> None:
            if comes:
                with self._lock:
                    self._answers.setdefault(key, [])
            then()

        self._who_shares(key, lambda pid: self._ask(key, _path(fd), pid, decided) if pid else then())

    def answer(self, key: Key, fd: int, size: int, offset: int) -> bytes:
        """The data of such a READ."""
        data = pread_all(fd, size, offset)
        with self._lock:
            if key in self._answers:
                self._answers[key].append((offset, data))
        return data

    def dropped(self, key: Key) -> None:
        """The host has no page of this file any more."""
        self._answers.pop(key, None)

    def write_back(self, key: Key, fd: int, flags: int, data: memoryview, offset: int) -> int:
        """What the host's kernel found dirty in memory, which the guest may have written or only been about to; by a descriptor that was
        opened with ``flags``.  Writes all of it or raises ``OSError``: that kernel would take a short count for success."""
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
        return os.readlink(f"/proc/self/fd/{fd}")
    except OSError:
        return ""  # closed meanwhile


def _without_same(runs: Runs, data: memoryview, was: bytes, shift: int) -> Runs:
    """Those parts of ``runs`` in which ``data`` is not the same as ``was``, which begins ``shift`` bytes after it."""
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
