"""Incremental checkpoints: the on-disk store for the part of a checkpoint's memory that is not in CRIU's images.

::

    memory/
      <pid>.<window>  pages of a process (by its PID in the guest) at their addresses: one sparse file for each TiB of address
                      space, because ext4 cannot hold a file as large as the whole space
      there           the index: which pages exist, and their fingerprints. If it is missing, the files' contents are unknown

Two checkpoints have a directory each and share nothing, so damage to one leaves the other intact. A new checkpoint reuses the directory
of the one before the last. Fingerprints, all made with one key, show which pages differ between the two.
"""

from __future__ import annotations

import errno
import os
from collections.abc import Iterable, Iterator
from pathlib import Path

from mig import wire
from mig.errors import MigError
from mig.homefs.undo import files
from mig.kernel import pidfd, strictfs
from mig.memory.frames import PAGE
from mig.memory.pager.compressed import punch
from mig.memory.ranges import join, subtract
from mig.memory.source.fingerprints import BLOCK, SIZE, Fingerprints

WINDOW = 40
"""Each file covers ``2 ** WINDOW`` bytes of address space."""
BATCH = 1 << 20
"""Bytes that are read at a time."""
THERE = "there"
_BLOCK_BYTES = BLOCK * PAGE
_NONE = bytes(SIZE)
Ranges = list[tuple[int, int]]
Prints = dict[int, bytes]
"""Fingerprints by the number of their block (:meth:`mig.memory.source.fingerprints.Fingerprints.get`)."""


class Damaged(MigError):
    """A checkpoint's data is missing or differs from what was written."""


def windows(start: int, end: int) -> Iterator[tuple[int, int, int]]:
    """Split a range at file boundaries, yielding ``(window, start, end)`` for each part."""
    while start < end:
        stop = min(end, (start >> WINDOW) + 1 << WINDOW)
        yield start >> WINDOW, start, stop
        start = stop


class Memory:
    """The memory of one checkpoint on disk.

    ``ranges`` and ``prints`` give each process's stored pages and their fingerprints, and are empty if the contents are unknown. With
    ``new``, the files are opened for writing.
    """

    def __init__(self, directory: Path, *, new: bool = False) -> None:
        self.directory, self.new = directory, new
        self.stopped = False
        """Set this from another thread to abort :meth:`follow`."""
        self.key = b""
        self.ranges: dict[int, Ranges] = {}
        self.prints: dict[int, Prints] = {}
        self._files: dict[tuple[int, int], int] = {}

    @classmethod
    def load(cls, directory: Path, *, new: bool = False) -> Memory:
        """Read the index in ``directory``. Raises :class:`Damaged` if it is missing or invalid."""
        memory = cls(directory, new=new)
        try:
            m = wire.unpack((directory / THERE).read_bytes())
            if m.get("boot", pidfd.boot_id()) != pidfd.boot_id():
                raise ValueError("its files may not have reached the disk")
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
        """Return the cached descriptor of the file for this process and window, opening it if needed. Raises ``OSError``."""
        fd = self._files.get((pid, window))
        if fd is None:
            flags = os.O_RDWR | os.O_CREAT if self.new else os.O_RDONLY
            fd = self._files[pid, window] = os.open(self.directory / f"{pid}.{window:x}", flags | os.O_CLOEXEC, 0o600)
        return fd

    def open_files(self) -> dict[tuple[int, int], int]:
        """Return the descriptors of the open files, by process and window."""
        return dict(self._files)

    def read(self, pid: int, start: int, end: int) -> Iterator[tuple[int, bytes]]:
        """Yield address and contents of a range in pieces of :data:`BATCH` bytes. Raises ``OSError`` or :class:`Damaged`."""
        for window, a, b in windows(start, end):
            fd = self.file(pid, window)
            for at in range(a, b, BATCH):
                size = min(BATCH, b - at)
                found = os.pread(fd, size, at & (1 << WINDOW) - 1)
                if len(found) < size:
                    raise Damaged(f"{self.directory / f'{pid}.{window:x}'} is truncated")
                yield at, found

    def write(self, pid: int, addr: int, contents: bytes | memoryview) -> None:
        """Put pages into the files.  Raises ``OSError``."""
        view = memoryview(contents)
        for window, a, b in windows(addr, addr + len(view)):
            fd, at = self.file(pid, window), a
            while at < b:
                at += os.pwrite(fd, view[at - addr : b - addr], at & (1 << WINDOW) - 1)

    def check(self) -> None:
        """Verify every page against its fingerprint, and raise :class:`Damaged` on a mismatch. Blocking."""
        known = Fingerprints(self.key)
        for n, pid in enumerate(self.ranges):
            for number, prints in self.prints[pid].items():
                known.put(n, number, prints)
            try:
                wrong = next(self._wrong(known, n, pid, self.ranges[pid]), None)
            except OSError as e:
                raise Damaged(f"the memory of process {pid} cannot be read: {e}") from e
            if wrong is not None:
                raise Damaged(f"the page at {wrong:#x} of process {pid} does not match its checksum")

    def _wrong(self, known: Fingerprints, index: int, pid: int, ranges: Ranges) -> Iterator[int]:
        for start, end in ranges:
            for at, contents in self.read(pid, start, end):
                for i, same in enumerate(known.compare(index, at, contents)):
                    if not same:
                        yield at + i * PAGE

    # -- the next one ----------------------------------------------------------------------------------------------------------

    def begin(self) -> None:
        """Durably remove the index before the files are changed, so that a power failure cannot leave a stale one."""
        (self.directory / THERE).unlink(missing_ok=True)
        files.sync(str(self.directory))

    def follow(self, last: Memory) -> None:
        """Make this memory equal to ``last`` by copying the pages that differ. Blocking.

        Pages that are damaged in ``last`` get no fingerprint. Raises ``OSError`` or :class:`Damaged`.
        """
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
                    raise InterruptedError(errno.EINTR, "it was aborted")
                self.write(pid, at, contents)
                for i, same in enumerate(known.compare(0, at, contents)):
                    if not same:
                        number, place = divmod(at // PAGE + i, BLOCK)
                        out[number] = out[number][: place * SIZE] + _NONE + out[number][(place + 1) * SIZE :]
        return out

    def forget(self, pid: int) -> None:
        """Delete the files and index entries of a process that no longer exists."""
        for key in [k for k in self._files if k[0] == pid]:
            os.close(self._files.pop(key))
        for f in strictfs.glob(self.directory, f"{pid}.*"):
            f.unlink()
        self.ranges.pop(pid, None)
        self.prints.pop(pid, None)

    def clear(self) -> None:
        """Delete all files and index entries."""
        self.close()
        for f in self.directory.iterdir():
            f.unlink()
        self.ranges.clear()
        self.prints.clear()

    def finish(self, ranges: dict[int, Ranges], known: Fingerprints, places: dict[int, int]) -> None:
        """Complete the checkpoint: keep only the pages in ``ranges``, write the index, and sync everything to disk.

        ``known`` has the fingerprints, and ``places`` maps each PID to its process index there. Blocking. Raises ``OSError`` or
        :class:`Damaged`.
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
        """Abort the checkpoint, but record the files' fingerprints so that the next one can reuse the pages until a reboot.

        The arguments are as for :meth:`finish`.
        """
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
    """Return the pages for which ``theirs`` has a fingerprint and ``mine`` has none or a different one."""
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
                raise Damaged(f"pages between {start:#x} and {end:#x} were expected, but never arrived")
    return {number: bytes(prints) for number, prints in out.items()}
