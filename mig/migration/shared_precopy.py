"""Pre-copy shared memory, so that CRIU can leave it out of its images. The receiving side is :mod:`mig.cell.restore.shared_memory`.

Dirty pages of shared memory cannot be tracked: other processes map it, and write(2) and hole punching bypass all mappings. So once the
processes are frozen, each page's fingerprint is compared with that of the page sent, and the changed pages are sent during the pause.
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
"""Size in bytes below which an area is left to CRIU."""
ROUNDS = 3
"""Maximum number of pre-copy rounds for an area that keeps changing."""
MOST = 200
"""Maximum number of areas. The destination passes their descriptors in one message, which holds 253."""
_PART = 16 << 20
"""Number of bytes that one thread compares."""
_ANONYMOUS, _MEMORY, _DELETED = "/dev/zero", "/memfd:", " (deleted)"
_FILES = (paths.SHM, paths.CELL_SHM)
_TMPFS = 0x01021994
_POPULATE_READ = 22
"""MADV_POPULATE_READ"""

Ranges = list[tuple[int, int]]


class _Area:
    """One shared memory area. Keeping its file open prevents reuse of its inode number."""

    def __init__(self, number: int, fd: int, link: str) -> None:
        self.number, self.fd, self.file = number, fd, link.startswith(_FILES)
        self.name = link[len(_MEMORY) :].removesuffix(_DELETED) if link.startswith(_MEMORY) else ""
        found = os.fstat(fd)
        self.place = found.st_dev, found.st_ino
        self.sent: Ranges = []
        """The byte ranges that have been sent to the destination."""
        self._mapping: mmap.mmap | None = None

    def mapping(self) -> mmap.mmap:
        """Return a read-only mapping of the whole area, which avoids copying. Use it only while no process can truncate the file."""
        if self._mapping is None or len(self._mapping) != self.size:
            self._mapping = mmap.mmap(self.fd, self.size, prot=mmap.PROT_READ)
        return self._mapping

    def populate(self) -> None:
        """Populate our mapping now, so that comparing it causes no page faults during the pause."""
        with contextlib.suppress(OSError, ValueError):  # it has an odd size, or an older kernel does not know how
            mapping = self.mapping()
            for start, end in _data(self.fd):
                mapping.madvise(_POPULATE_READ, start, end - start)

    def close(self) -> None:
        """Close the file and drop the mapping."""
        os.close(self.fd)
        self._mapping = None

    @property
    def size(self) -> int:
        """The current size in bytes."""
        return os.fstat(self.fd).st_size


class SharedPrecopy:
    """The shared memory pre-copy of one move. An exception during a send shuts the connection down, or the receiver would wait forever."""

    def __init__(self) -> None:
        self.bytes = 0
        """Number of bytes sent so far."""
        self._known: Fingerprints | None = None
        self._areas: list[_Area] = []

    async def send(self, sock: socket.socket, pids: Iterable[int], limit_bps: int = 0) -> None:
        """Send the shared memory of these running processes, at no more than ``limit_bps`` bits per second (0: unlimited)."""
        self._areas = await asyncio.to_thread(_find, pids)
        self._known = Fingerprints() if self._areas else None
        with _shutdown_on_error(sock):
            for area in self._areas:
                await wire.asend(sock, **Ahead(number=area.number, name=area.name, file=area.file).to_map())
                for _ in range(ROUNDS):
                    if await self._round(sock, area, limit_bps) < SMALL:
                        break
                await asyncio.to_thread(area.populate)

    async def _round(self, sock: socket.socket, area: _Area, limit_bps: int) -> int:
        """Send the pages of ``area`` that are new or changed since the last round, and return the number of bytes."""
        loop, before = asyncio.get_running_loop(), self.bytes
        began, parts, contents = loop.time(), Ranges(), b""
        for start, end in _data(area.fd):
            for at in range(start, end, CHUNK):
                # read the next chunk while this one is sent
                look = asyncio.to_thread(self._read_changed, area, at, min(CHUNK, end - at))
                (parts, contents), _ = await asyncio.gather(look, self._send_parts(sock, area, parts, contents))
                if limit_bps:
                    await asyncio.sleep(began + (self.bytes - before) * 8 / limit_bps - loop.time())
        await self._send_parts(sock, area, parts, contents)
        return self.bytes - before

    def _read_changed(self, area: _Area, at: int, size: int) -> tuple[Ranges, bytes]:
        """Read one chunk, record its fingerprints, and return the ranges and contents that need sending."""
        assert self._known is not None
        contents = _read(area.fd, at, size)
        parts = [(a, b) for part, a, b in self._known.split(area.number, at, contents, keep=True) if part is Part.SEND]
        return [(at + a, at + b) for a, b in parts], b"".join([contents[a:b] for a, b in parts])

    async def _send_parts(self, sock: socket.socket, area: _Area, parts: Ranges, contents: bytes) -> None:
        if parts:
            area.sent += parts
            await wire.asend(sock, **Ahead(number=area.number, parts=parts).to_map())
            await asyncio.get_running_loop().sock_sendall(sock, contents)
            self.bytes += len(contents)

    # -- while the processes are frozen -----------------------------------------------------------------------------------------

    def left_out(self) -> list[tuple[int, int]]:
        """Return the device and inode of each area that CRIU is to omit from the images.

        An area that ends in a partial page is left to CRIU, because read(2) cannot see the bytes past the end of the file.
        """
        whole = [a for a in self._areas if a.size and not a.size % PAGE]
        for area in self._areas:
            if area not in whole:
                area.close()
        self._areas = whole
        return [a.place for a in whole]

    async def rest(self, sock: socket.socket) -> None:
        """Send the pages that have changed since the pre-copy. The processes must be frozen."""
        with _shutdown_on_error(sock):
            for area in self._areas:
                changed, zeros = await self._changed(area)
                for i in range(0, len(zeros), PIECES):
                    await wire.asend(sock, **Ahead(number=area.number, zeros=zeros[i : i + PIECES]).to_map())
                for parts in batches(changed, CHUNK):
                    await self._send_parts(sock, area, parts, await asyncio.to_thread(_read_all, area.fd, parts))

    async def _changed(self, area: _Area) -> tuple[Ranges, Ranges]:
        """Return the ranges that differ from what was sent, and the sent ranges that have since become zeros or holes."""
        data, mapping = list(_data(area.fd)), memoryview(area.mapping())
        pieces = [(at, min(at + _PART, end)) for start, end in data for at in range(start, end, _PART)]
        found = await asyncio.gather(*(asyncio.to_thread(self._compare, area, mapping, *piece) for piece in pieces))
        zeros = subtract([(0, area.size)], data) + [(a, b) for runs in found for part, a, b in runs if part is Part.ZERO]
        return [(a, b) for runs in found for part, a, b in runs if part is Part.SEND], intersect(join(area.sent), join(zeros))

    def _compare(self, area: _Area, mapping: memoryview, start: int, end: int) -> list[tuple[Part, int, int]]:
        assert self._known is not None
        found = [(part, start + a, start + b) for part, a, b in self._known.split(area.number, start, mapping[start:end])]
        return [run for run in found if run[0] is not Part.SAME]

    def lacking(self, img_dir: str) -> list[tuple[str, int, int]]:
        """Return the pre-copied areas that the dump still found, in the format of :attr:`mig.messages.migration.Images.shared`."""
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
        """Close all areas. Idempotent."""
        for area in self._areas:
            area.close()
        self._areas = []


@contextlib.contextmanager
def _shutdown_on_error(sock: socket.socket) -> Iterator[None]:
    try:
        yield
    except BaseException:
        with contextlib.suppress(OSError):
            sock.shutdown(socket.SHUT_RDWR)
        raise


def _find(pids: Iterable[int]) -> list[_Area]:
    """Open and return the shared memory areas of ``pids`` that are worth pre-copying, skipping any that vanish meanwhile."""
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
            ours = f"/proc/self/fd/{(path_fd := os.open(link, os.O_PATH | os.O_CLOEXEC))}"  # a real open of a named pipe can block
            try:
                if len(areas) < MOST and _is_worth_it(path_fd):
                    areas.append(_Area(len(areas), os.open(ours, os.O_RDONLY | os.O_CLOEXEC), os.readlink(ours)))
            finally:
                os.close(path_fd)
    return areas


def _is_worth_it(fd: int) -> bool:
    # not of huge pages, not with another name, and not served by home, whose SEEK_DATA does not know this node's dirty pages
    return (found := os.fstat(fd)).st_size >= SMALL and not found.st_nlink and openers.filesystem(fd) == _TMPFS


def _fits(path: str) -> bool:
    return path.endswith(_DELETED) and path.startswith((_ANONYMOUS, _MEMORY, *_FILES))


def _data(fd: int) -> Iterator[tuple[int, int]]:
    """Yield the ranges of the file that are not holes."""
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
    """Read ``size`` bytes, padded to whole pages. Returns less if the file has shrunk."""
    contents = pread_all(fd, size, at)
    return contents.ljust((len(contents) + PAGE - 1) // PAGE * PAGE, b"\0")


def _read_all(fd: int, parts: Ranges) -> bytes:
    return b"".join(pread_all(fd, end - start, start) for start, end in parts)
