"""Shared memory goes ahead of the pause, and CRIU leaves it out of its images.  The source's side; the other is
:mod:`mig.cell.restore.shared_memory`.

Who writes to shared memory cannot be watched: other processes map it, write(2) and punched holes go past every mapping.  So nothing is
watched.  When the processes stand still, each page is compared by its fingerprint with what was sent, and what differs goes in the pause.
"""

from __future__ import annotations

import asyncio
import contextlib
import errno
import mmap
import os
import socket
from collections.abc import Iterable, Iterator

from mig import paths, wire
from mig.criu import layout
from mig.kernel import libc, openers, procfs
from mig.kernel.fullio import pread_all
from mig.memory.frames import PAGE
from mig.memory.ranges import intersect, join, subtract
from mig.memory.source.fingerprints import Fingerprints, Part
from mig.memory.source.reader import PIECES, batches
from mig.messages.migration import Ahead

CHUNK = 1 << 20
SMALL = 4 << 20
"""Bytes below which an area is left to CRIU."""
ROUNDS = 3
"""Looks at memory that is written all the time."""
MOST = 200
"""Areas: the destination hands their files on in one message, which holds 253."""
_PART = 16 << 20
"""Bytes that one thread compares."""
_ANONYMOUS, _MEMORY, _DELETED = "/dev/zero", "/memfd:", " (deleted)"
_FILES = (paths.SHM, paths.CELL_SHM)
_TMPFS = 0x01021994
_POPULATE_READ = 22
"""MADV_POPULATE_READ"""

Ranges = list[tuple[int, int]]


class _Area:
    """One of them.  Its open file keeps its inode's number from being used for another."""

    def __init__(self, number: int, fd: int, link: str) -> None:
        self.number, self.fd, self.file = number, fd, link.startswith(_FILES)
        self.name = link[len(_MEMORY) :].removesuffix(_DELETED) if link.startswith(_MEMORY) else ""
        found = os.fstat(fd)
        self.place = found.st_dev, found.st_ino
        self.there: Ranges = []
        """Pages of which the destination has something."""
        self._seen: mmap.mmap | None = None

    def seen(self) -> mmap.mmap:
        """All of it in our own memory: to read it from the file would copy it.  Only who has it may be able to make it shorter."""
        if self._seen is None or len(self._seen) != self.size:
            self._seen = mmap.mmap(self.fd, self.size, prot=mmap.PROT_READ)
        return self._seen

    def get_ready(self) -> None:
        """The kernel shall have no page to look up in the pause."""
        with contextlib.suppress(OSError, ValueError):  # it has an odd size, or an older kernel does not know how
            seen = self.seen()
            for start, end in _data(self.fd):
                seen.madvise(_POPULATE_READ, start, end - start)

    def close(self) -> None:
        """Let it go."""
        os.close(self.fd)
        self._seen = None

    @property
    def size(self) -> int:
        """Bytes."""
        return os.fstat(self.fd).st_size


class SharedAhead:
    """The source's side of one move.  An exception while something is sent ends the connection: who receives it would wait for the rest."""

    def __init__(self) -> None:
        self.bytes = 0
        """Sent."""
        self._known: Fingerprints | None = None
        self._areas: list[_Area] = []

    async def send(self, sock: socket.socket, pids: Iterable[int], limit_bps: int = 0) -> None:
        """What these processes share, while they run on; ``limit_bps``: bits a second at most (0: no limit)."""
        self._areas = await asyncio.to_thread(_find, pids)
        self._known = Fingerprints() if self._areas else None
        with _whole(sock):
            for area in self._areas:
                await wire.asend(sock, **Ahead(number=area.number, name=area.name, file=area.file).to_map())
                for _ in range(ROUNDS):
                    if await self._round(sock, area, limit_bps) < SMALL:
                        break
                await asyncio.to_thread(area.get_ready)

    async def _round(self, sock: socket.socket, area: _Area, limit_bps: int) -> int:
        """Everything, or what has changed; returns how much that was."""
        loop, before = asyncio.get_running_loop(), self.bytes
        began, parts, contents = loop.time(), Ranges(), b""
        for start, end in _data(area.fd):
            for at in range(start, end, CHUNK):
                # while one is sent the next is looked at
                look = asyncio.to_thread(self._look, area, at, min(CHUNK, end - at))
                (parts, contents), _ = await asyncio.gather(look, self._tell(sock, area, parts, contents))
                if limit_bps:
                    await asyncio.sleep(began + (self.bytes - before) * 8 / limit_bps - loop.time())
        await self._tell(sock, area, parts, contents)
        return self.bytes - before

    def _look(self, area: _Area, at: int, size: int) -> tuple[Ranges, bytes]:
        """What has to be sent, and remember it."""
        assert self._known is not None
        contents = _read(area.fd, at, size)
        parts = [(a, b) for part, a, b in self._known.split(area.number, at, contents, keep=True) if part is Part.SEND]
        return [(at + a, at + b) for a, b in parts], b"".join([contents[a:b] for a, b in parts])

    async def _tell(self, sock: socket.socket, area: _Area, parts: Ranges, contents: bytes) -> None:
        if parts:
            area.there += parts
            await wire.asend(sock, **Ahead(number=area.number, parts=parts).to_map())
            await asyncio.get_running_loop().sock_sendall(sock, contents)
            self.bytes += len(contents)

    # -- the processes stand still -----------------------------------------------------------------------------------------------------

    def left_out(self) -> list[tuple[int, int]]:
        """Device and inode of the areas that the images are to lack.

        Where the last page is not whole CRIU has all of it: read(2) does not tell what lies behind the end.
        """
        whole = [a for a in self._areas if a.size and not a.size % PAGE]
        for area in self._areas:
            if area not in whole:
                area.close()
        self._areas = whole
        return [a.place for a in whole]

    async def rest(self, sock: socket.socket) -> None:
        """Send what is not as it was sent."""
        with _whole(sock):
            for area in self._areas:
                changed, zeros = await self._changed(area)
                for i in range(0, len(zeros), PIECES):
                    await wire.asend(sock, **Ahead(number=area.number, zeros=zeros[i : i + PIECES]).to_map())
                for parts in batches(changed, CHUNK):
                    await self._tell(sock, area, parts, await asyncio.to_thread(_read_all, area.fd, parts))

    async def _changed(self, area: _Area) -> tuple[Ranges, Ranges]:
        """What the destination has not as it is, and what it has though nothing is there any more."""
        data, seen = list(_data(area.fd)), memoryview(area.seen())
        pieces = [(at, min(at + _PART, end)) for start, end in data for at in range(start, end, _PART)]
        found = await asyncio.gather(*(asyncio.to_thread(self._compare, area, seen, *piece) for piece in pieces))
        zeros = subtract([(0, area.size)], data) + [(a, b) for runs in found for part, a, b in runs if part is Part.ZERO]
        return [(a, b) for runs in found for part, a, b in runs if part is Part.SEND], intersect(join(area.there), join(zeros))

    def _compare(self, area: _Area, seen: memoryview, start: int, end: int) -> list[tuple[Part, int, int]]:
        assert self._known is not None
        found = [(part, start + a, start + b) for part, a, b in self._known.split(area.number, start, seen[start:end])]
        return [run for run in found if run[0] is not Part.SAME]

    def lacking(self, img_dir: str) -> list[tuple[str, int, int]]:
        """As :attr:`mig.messages.migration.Images.shared`: those areas that the dump has still found."""
        deleted = {}
        for name in os.listdir(img_dir):
            if name.startswith(layout.LEFT_OUT):
                device, inode = procfs.read(f"{img_dir}/{name}").split()
                deleted[int(device), int(inode)] = layout.DELETED.format(int(name[len(layout.LEFT_OUT) :], 16))
        found = []
        for a in self._areas:
            image = deleted.get(a.place, "") if a.file else layout.SHARED.format(a.place[1])
            if image and os.path.exists(f"{img_dir}/{image}"):
                found.append((image, a.number, a.size))
        return found

    def close(self) -> None:
        """Let the memory go.  Idempotent."""
        for area in self._areas:
            area.close()
        self._areas = []


@contextlib.contextmanager
def _whole(sock: socket.socket) -> Iterator[None]:
    try:
        yield
    except BaseException:
        with contextlib.suppress(OSError):
            sock.shutdown(socket.SHUT_RDWR)
        raise


def _find(pids: Iterable[int]) -> list[_Area]:
    """All that is worth it, opened.  What is unmapped or closed meanwhile is left out."""
    links: dict[tuple[int, int], str] = {}
    for pid in pids:
        with contextlib.suppress(FileNotFoundError, ProcessLookupError):
            for m in procfs.maps(pid):
                if m.perms[3] == "s" and _fits(m.path):
                    links.setdefault(
                        (os.makedev(*(int(n, 16) for n in m.dev.split(":"))), m.ino), f"/proc/{pid}/map_files/{m.start:x}-{m.end:x}"
                    )
            with os.scandir(f"/proc/{pid}/fd") as fds:
                for e in fds:
                    if _fits(os.readlink(e.path)):
                        links.setdefault(libc.identity(e.path), e.path)
    areas: list[_Area] = []
    for link in links.values():
        with contextlib.suppress(FileNotFoundError):
            fd = os.open(link, os.O_RDONLY | os.O_CLOEXEC)
            # not of huge pages, not with another name, and not served by home, whose SEEK_DATA does not know this node's dirty pages
            if len(areas) < MOST and os.fstat(fd).st_size >= SMALL and openers.filesystem(fd) == _TMPFS and not os.fstat(fd).st_nlink:
                areas.append(_Area(len(areas), fd, os.readlink(f"/proc/self/fd/{fd}")))
            else:
                os.close(fd)
    return areas


def _fits(path: str) -> bool:
    return path.endswith(_DELETED) and path.startswith((_ANONYMOUS, _MEMORY, *_FILES))


def _data(fd: int) -> Iterator[tuple[int, int]]:
    """Where there are pages."""
    end = 0
    while True:
        try:
            start = os.lseek(fd, end, os.SEEK_DATA)
            end = os.lseek(fd, start, os.SEEK_HOLE)
        except OSError as e:
            if e.errno != errno.ENXIO:  # none behind this
                raise
            return
        yield start, end


def _read(fd: int, at: int, size: int) -> bytes:
    """Whole pages; less where it is shorter by now."""
    contents = pread_all(fd, size, at)
    return contents.ljust((len(contents) + PAGE - 1) // PAGE * PAGE, b"\0")


def _read_all(fd: int, parts: Ranges) -> bytes:
    return b"".join(pread_all(fd, end - start, start) for start, end in parts)
