"""The destination's page store, which holds pre-copied pages until it is known whether they are still current.

Each process has a sparse memfd in which a page's offset is its address, and its compressed chunks (:mod:`mig.memory.pager.compressed`).
Only the pager reads and writes them. Its fd holders keep them open too, so that a replacement pager can adopt them.
"""

from __future__ import annotations

import contextlib
import errno
import os
from collections.abc import Iterator
from pathlib import Path

from mig.kernel import libc, portable
from mig.memory.frames import CHUNK, Codec, Range
from mig.memory.pager.compressed import Chunks, punch
from mig.memory.ranges import PageMap, subtract

_PAGES, _PACKED, _INDEX = "pages", "packed", "index"


def _create(kind: str, index: int) -> int:
    return portable.memfd_create(f"mig-{kind}-{index}")


def _files_of(pid: int) -> dict[tuple[str, int], int]:
    """Descriptors of the files of a store that process ``pid`` has open, by kind and index.  Raises ``OSError`` when it is gone."""
    out = {}
    for fd in Path(f"/proc/{pid}/fd").iterdir():
        with contextlib.suppress(FileNotFoundError):
            name = str(fd.readlink()).removeprefix("/memfd:").split()[0].split("-")  # "mig-pages-0 (deleted)"
            if len(name) == 3 and name[0] == "mig" and name[1] in (_PAGES, _PACKED, _INDEX):
                out[name[1], int(name[2])] = int(fd.name)
    return out


class PageStore:
    """Pre-copied pages, by process index and address."""

    def __init__(self) -> None:
        self._files: dict[int, int] = {}
        self._chunks: dict[int, Chunks] = {}
        self._current: dict[int, PageMap] = {}
        self._marked: list[Range] = []  # as it came; what of it is current no more has had its turn
        self.bytes = 0
        """Total bytes stored, counting a page again each time that it is replaced."""

    def put(self, index: int, addr: int, contents: memoryview) -> None:
        """Keep some pages; later ones replace earlier ones."""
        if (chunks := self._chunks.get(index)) is not None:
            chunks.drop(addr, addr + len(contents))
        fd = self._files.get(index)
        if fd is None:
            fd = self._files[index] = _create(_PAGES, index)
        self.bytes += len(contents)
        while contents:
            n = os.pwrite(fd, contents, addr)
            contents, addr = contents[n:], addr + n

    def plain(self) -> dict[int, int]:
        """Return the memfds into which pages may be written directly, by process index: those of processes without compressed chunks."""
        return {index: fd for index, fd in self._files.items() if index not in self._chunks}

    def put_packed(self, index: int, addr: int, length: int, codec: Codec, payload: memoryview) -> None:
        """Store a compressed chunk of pages, which is decompressed when it is read. Later pages replace earlier ones."""
        chunks = self._chunks.get(index)
        if chunks is None:
            chunks = self._chunks[index] = Chunks(_create(_PACKED, index), _create(_INDEX, index))
        self.bytes += length
        chunks.add(addr, length, codec, payload)

    def mark(self, index: int, start: int, end: int) -> None:
        """Mark the stored pages ``[start, end)`` as current, so that they may be installed."""
        self._current.setdefault(index, PageMap()).add(start, end)
        self._marked.append(Range(index, start, end))

    def find(self, index: int, addr: int, limit: int = 0) -> int:
        """Return how many bytes from ``addr`` on are stored and current, at most ``limit``."""
        known = self._current.get(index)
        piece = known.find(addr, limit) if known is not None else None
        return piece.end - piece.start if piece is not None else 0

    def current(self, index: int) -> list[tuple[int, int]]:
        """Return the ranges of one process that are stored and current."""
        return [(p.start, p.end) for p in self._current.get(index, ())]

    def around(self, index: int, addr: int) -> list[tuple[int, int]]:
        """Return the current pages near ``addr`` that are cheap to read along with it."""
        chunks, known = self._chunks.get(index), self._current.get(index)
        start = addr // CHUNK * CHUNK
        near = (chunks and chunks.around(addr)) or (start, start + CHUNK)
        return [(p.start, p.end) for p in known.within(*near)] if known is not None else []

    def read(self, index: int, addr: int, into: memoryview) -> None:
        """Copy current pages from ``addr`` on into the buffer ``into``. Raises :class:`mig.memory.compression.DecompressionError`."""
        if (chunks := self._chunks.get(index)) is None:
            self._read_file(index, addr, into)
            return
        for run in chunks.runs(addr, addr + len(into)):
            part = into[run.start - addr : run.end - addr]
            if run.chunk is None:
                self._read_file(index, run.start, part)
            else:
                part[:] = chunks.read(run)

    def _read_file(self, index: int, addr: int, into: memoryview) -> None:
        got = os.preadv(self._files[index], [into], addr) if index in self._files else 0
        if got < len(into):  # the file ends where the last page came
            into[got:] = bytes(len(into) - got)

    def forget(self, index: int, addr: int, length: int) -> None:
        """Free pages that have been installed."""
        if (known := self._current.get(index)) is not None:
            known.drop(addr, addr + length)
        if (chunks := self._chunks.get(index)) is not None:
            chunks.drop(addr, addr + length)
        if (fd := self._files.get(index)) is not None:
            punch(fd, addr, addr + length)

    @property
    def held(self) -> int:
        """Bytes that are stored and current."""
        return sum(known.bytes for known in self._current.values())

    def chunks(self, size: int) -> Iterator[Range]:
        """Yield current ranges of at most ``size`` bytes, the most recently marked first. The caller must :meth:`forget` each one."""
        while self._marked:
            index, start, end = self._marked[-1]
            if first := self._current[index].ahead(start, end, size, 1):
                yield Range(index, first[0].start, first[0].end)
            else:
                self._marked.pop()

    def keep_current(self) -> None:
        """Free all stale pages, so that a replacement pager can :meth:`adopt` the files and trust all their contents."""
        for index, chunks in self._chunks.items():
            chunks.seal(self._current.get(index, PageMap()))
        for index, fd in self._files.items():
            packed = self._chunks[index].held() if index in self._chunks else ()
            at = 0
            for start, end in [*subtract(self.current(index), packed), (os.fstat(fd).st_size, 0)]:
                punch(fd, at, start)
                at = end

    def adopt(self, pid: int) -> None:
        """Take over a dead pager's store from the fd holder ``pid``. It must contain only current pages. Raises ``OSError``."""
        files = {key: libc.pidfd_getfd(pid, number) for key, number in _files_of(pid).items()}
        for (kind, index), fd in files.items():
            if kind == _PAGES:
                self._adopt_pages(index, fd)
            elif kind == _PACKED:
                chunks = self._chunks[index] = Chunks(fd, files[_INDEX, index])
                for start, end in chunks.held():
                    self.mark(index, start, end)

    def _adopt_pages(self, index: int, fd: int) -> None:
        self._files[index] = fd
        at = 0
        while True:
            try:
                at = os.lseek(fd, at, os.SEEK_DATA)
            except OSError as e:
                if e.errno != errno.ENXIO:
                    raise
                return  # nothing behind it
            end = os.lseek(fd, at, os.SEEK_HOLE)
            self.mark(index, at, end)
            at = end

    def close(self) -> None:
        """Free everything."""
        for fd in self._files.values():
            os.close(fd)
        for chunks in self._chunks.values():
            chunks.close()
        self._files.clear()
        self._chunks.clear()
        self._current.clear()
        self._marked.clear()
