"""The memory of a checkpoint as far as it is not in CRIU's images: on home's disk, where the next one but one takes its place.

::

    memory/
        <pid>.<window>  pages of a process, as the guest numbers it, at their addresses: a sparse file for each TiB of its address space,
                        because the largest file of ext4 is smaller than that
        there           which pages there are, and fingerprints of what the files hold.  Missing: nothing can be said of them

Two checkpoints have a directory each and share nothing, so one that is damaged leaves the other whole.  Which pages differ in them is seen
from their fingerprints, all of which are made with one key.
"""

from __future__ import annotations

import errno
import os
from collections.abc import Iterable, Iterator
from pathlib import Path

from mig import wire
from mig.errors import MigError
from mig.homefs.undo import files
from mig.kernel import pidfd
from mig.memory.frames import PAGE
from mig.memory.pager.compressed import punch
from mig.memory.ranges import join, subtract
from mig.memory.source.fingerprints import BLOCK, SIZE, Fingerprints

WINDOW = 40
"""A file is for ``2 ** WINDOW`` bytes of addresses."""
BATCH = 1 << 20
"""Bytes that are read at a time."""
THERE = "there"
_BLOCK_BYTES = BLOCK * PAGE
_NONE = bytes(SIZE)
Ranges = list[tuple[int, int]]
Prints = dict[int, bytes]
"""Fingerprints by the number of their block (:meth:`mig.memory.source.fingerprints.Fingerprints.get`)."""


class Damaged(MigError):
    """A checkpoint is not as it was written."""


def windows(start: int, end: int) -> Iterator[tuple[int, int, int]]:
    """``(window, start, end)`` of each part of a range."""
    while start < end:
        stop = min(end, (start >> WINDOW) + 1 << WINDOW)
        yield start >> WINDOW, start, stop
        start = stop


class Memory:
    """One checkpoint's.  ``ranges``, ``prints``: what is there, by process; empty where nothing can be said of it.  ``new``: it is to be
    written."""

    def __init__(self, directory: Path, *, new: bool = False) -> None:
        self.directory, self.new = directory, new
        self.stopped = False
        """Set from another thread it ends :meth:`follow`."""
        self.key = b""
        self.ranges: dict[int, Ranges] = {}
        self.prints: dict[int, Prints] = {}
        self._files: dict[tuple[int, int], int] = {}

    @classmethod
    def load(cls, directory: Path, *, new: bool = False) -> Memory:
        """Raises :class:`Damaged`, also where there is none."""
        memory = cls(directory, new=new)
        try:
            m = wire.unpack((directory / THERE).read_bytes())
            if m.get("boot", pidfd.boot_id()) != pidfd.boot_id():
                raise ValueError("its files may not have come to the disk")
            memory.key = bytes(m["key"])
            for pid, (ranges, prints) in m["processes"].items():
                memory.ranges[int(pid)] = [(int(a), int(b)) for a, b in ranges]
                memory.prints[int(pid)] = {int(n): bytes(p) for n, p in prints.items()}
        except (OSError, wire.WireError, LookupError, TypeError, ValueError) as e:
            raise Damaged(f"{directory / THERE} cannot be read: {e}") from e
        return memory

    @property
    def size(self) -> int:
        """Bytes of memory."""
        return sum(b - a for ranges in self.ranges.values() for a, b in ranges)

    def file(self, pid: int, window: int) -> int:
        """A descriptor of one of its files.  Raises ``OSError``."""
        fd = self._files.get((pid, window))
        if fd is None:
            flags = os.O_RDWR | os.O_CREAT if self.new else os.O_RDONLY
            fd = self._files[pid, window] = os.open(self.directory / f"{pid}.{window:x}", flags | os.O_CLOEXEC, 0o600)
        return fd

    def open_files(self) -> dict[tuple[int, int], int]:
        """Descriptors by process and window."""
        return dict(self._files)

    def read(self, pid: int, start: int, end: int) -> Iterator[tuple[int, bytes]]:
        """Address and contents of what a range holds, :data:`BATCH` bytes at a time.  Raises ``OSError``, :class:`Damaged`."""
        for window, a, b in windows(start, end):
            fd = self.file(pid, window)
            for at in range(a, b, BATCH):
                size = min(BATCH, b - at)
                found = os.pread(fd, size, at & (1 << WINDOW) - 1)
                if len(found) < size:
                    raise Damaged(f"{self.directory / f'{pid}.{window:x}'} is cut short")
                yield at, found

    def write(self, pid: int, addr: int, contents: bytes | memoryview) -> None:
        """Put pages into the files.  Raises ``OSError``."""
        view = memoryview(contents)
        for window, a, b in windows(addr, addr + len(view)):
            fd, at = self.file(pid, window), a
            while at < b:
                at += os.pwrite(fd, view[at - addr : b - addr], at & (1 << WINDOW) - 1)

    def check(self) -> None:
        """Read all of it, and raise :class:`Damaged` where a page is not as it was written.  Blocking."""
        known = Fingerprints(self.key)
        for n, pid in enumerate(self.ranges):
            for number, prints in self.prints[pid].items():
                known.put(n, number, prints)
            try:
                wrong = next(self._wrong(known, n, pid, self.ranges[pid]), None)
            except OSError as e:
                raise Damaged(f"the memory of process {pid} cannot be read: {e}") from e
            if wrong is not None:
                raise Damaged(f"the page at {wrong:#x} of process {pid} is not as it was written")

    def _wrong(self, known: Fingerprints, index: int, pid: int, ranges: Ranges) -> Iterator[int]:
        for start, end in ranges:
            for at, contents in self.read(pid, start, end):
                for i, same in enumerate(known.compare(index, at, contents)):
                    if not same:
                        yield at + i * PAGE

    # -- the next one ----------------------------------------------------------------------------------------------------------

    def begin(self) -> None:
        """The files are about to change: what is known of them is not true any more, even if the power fails now."""
        (self.directory / THERE).unlink(missing_ok=True)
        files.sync(str(self.directory))

    def follow(self, last: Memory) -> None:
        """Become as ``last`` is, by copying what differs.  What is damaged there is not taken.  Raises ``OSError``, :class:`Damaged`.
        Blocking."""
        if self.key != last.key:
            self.clear()
            self.key = last.key
        for pid in [p for p in self.prints if p not in last.prints]:
            self.forget(pid)
        for pid, ranges in last.ranges.items():
            self.prints[pid] = self._copy(last, pid, ranges, self.prints.get(pid, {}))
            self.ranges[pid] = list(ranges)

    def _copy(self, last: Memory, pid: int, ranges: Ranges, mine: Prints) -> Prints:
        known, theirs = Fingerprints(last.key), last.prints[pid]
        for number, prints in theirs.items():
            known.put(0, number, prints)
        out = dict(theirs)
        for start, end in differing(mine, theirs):
            for at, contents in last.read(pid, start, end):
                if self.stopped:
                    raise InterruptedError(errno.EINTR, "it was given up")
                self.write(pid, at, contents)
                for i, same in enumerate(known.compare(0, at, contents)):
                    if not same:
                        number, place = divmod(at // PAGE + i, BLOCK)
                        out[number] = out[number][: place * SIZE] + _NONE + out[number][(place + 1) * SIZE :]
        return out

    def forget(self, pid: int) -> None:
        """There is no such process any more."""
        for key in [k for k in self._files if k[0] == pid]:
            os.close(self._files.pop(key))
        for f in self.directory.glob(f"{pid}.*"):
            f.unlink()
        self.ranges.pop(pid, None)
        self.prints.pop(pid, None)

    def clear(self) -> None:
        """Make it empty."""
        self.close()
        for f in self.directory.iterdir():
            f.unlink()
        self.ranges.clear()
        self.prints.clear()

    def finish(self, ranges: dict[int, Ranges], known: Fingerprints, places: dict[int, int]) -> None:
        """These pages are there, and nothing else is kept.  ``known``: their fingerprints, by the indices ``places`` (by process).

        All of it is on the disk afterwards.  Raises ``OSError``, :class:`Damaged`.  Blocking.
        """
        for name in [f.name for f in self.directory.iterdir() if f.name != THERE]:
            number, _, part = name.partition(".")
            if ranges.get(int(number)):
                self.file(int(number), int(part, 16))
            else:
                self.forget(int(number))
        self.key = known.key
        self.ranges = {pid: join(r) for pid, r in ranges.items() if r}
        self.prints = {pid: _only(known, places[pid], r) for pid, r in self.ranges.items()}
        for (pid, window), fd in self._files.items():
            low = window << WINDOW
            mine = [(a, b) for r in self.ranges.get(pid, ()) for w, a, b in windows(*r) if w == window]
            for a, b in subtract([(low, low + os.fstat(fd).st_size)], mine):
                punch(fd, a - low, b - low)
            os.fsync(fd)
        self._save()

    def give_up(self, known: Fingerprints, places: dict[int, int]) -> None:
        """It comes to nothing; what the files hold by now serves the next one, if this machine is not restarted before.  As
        :meth:`finish`."""
        self.key, self.ranges = known.key, {}
        self.prints = {pid: prints for pid, index in places.items() if (prints := known.all(index))}
        self._save(boot=pidfd.boot_id())

    def _save(self, **more: str) -> None:
        processes = {pid: [self.ranges.get(pid, []), prints] for pid, prints in self.prints.items()}
        with open(self.directory / THERE, "wb") as f:
            f.write(wire.dumps({"key": self.key, "processes": processes, **more}))
            f.flush()
            os.fsync(f.fileno())

    def close(self) -> None:
        """Close its files; idempotent."""
        for fd in self._files.values():
            os.close(fd)
        self._files.clear()


def differing(mine: Prints, theirs: Prints) -> Ranges:
    """The pages of which ``theirs`` has a fingerprint, and ``mine`` not the same."""
    out: Ranges = []
    for number, prints in sorted(theirs.items()):
        before = mine.get(number)
        if before == prints:
            continue
        for i in range(BLOCK):
            p = prints[i * SIZE : (i + 1) * SIZE]
            if p != _NONE and (before is None or p != before[i * SIZE : (i + 1) * SIZE]):
                at = number * _BLOCK_BYTES + i * PAGE
                if out and out[-1][1] == at:
                    out[-1] = (out[-1][0], at + PAGE)
                else:
                    out.append((at, at + PAGE))
    return out


def _only(known: Fingerprints, index: int, ranges: Iterable[tuple[int, int]]) -> Prints:
    """The fingerprints of these pages, and of no others; raises :class:`Damaged` where one is missing."""
    out: dict[int, bytearray] = {}
    have: Prints = {}
    for start, end in ranges:
        for number in range(start // _BLOCK_BYTES, (end - 1) // _BLOCK_BYTES + 1):
            if number not in out:
                out[number], have[number] = bytearray(BLOCK * SIZE), known.get(index, number)
            low = number * _BLOCK_BYTES
            a, b = ((max(start, low) - low) // PAGE * SIZE, (min(end, low + _BLOCK_BYTES) - low) // PAGE * SIZE)
            out[number][a:b] = part = have[number][a:b]
            if 0 in part[SIZE // 2 :: SIZE]:  # a byte that is never 0 in a fingerprint
                raise Damaged(f"pages between {start:#x} and {end:#x} were to be here, and have never come")
    return {number: bytes(prints) for number, prints in out.items()}
