"""Receive pre-copied shared memory (:mod:`mig.migration.shared_precopy`) and hand it to the restored guest.

The data is written to files of the kind that the guest will have. CRIU would create such a file for each area and fill it from the
images; its shim (``mig/criu/shim.c``) substitutes ours instead. So nothing is copied while the guest is frozen.
"""

from __future__ import annotations

import asyncio
import os
import re
import socket
from collections.abc import Iterable, Mapping

from mig import paths, wire
from mig.criu import semaphores, unlinked
from mig.kernel import portable, syscalls
from mig.kernel.fullio import pwrite_all
from mig.messages.file_server import Original
from mig.messages.migration import Ahead
from mig.migration.shared_precopy import MOST

_CHUNK = 1 << 20
_LARGEST = 1 << 44
_PUNCH = 0x3
"""FALLOC_FL_PUNCH_HOLE | FALLOC_FL_KEEP_SIZE"""
_IMAGE = re.compile(r"pagemap-shmem-\d+\.img|ghost-file-[0-9a-f]+\.img")
_OURS, _EMPTY = ".ours", ".lacks"
"""File name suffixes for the shim: a file that contains ``PID FD`` of our descriptor, and CRIU's renamed, empty image."""


class SharedMemory:
    """The files that hold one guest's pre-copied shared memory."""

    def __init__(self) -> None:
        self._files: dict[int, int] = {}
        self._originals: dict[str, int] = {}

    def _make(self, m: Ahead, root: str) -> int:
        if m.file:  # CRIU gives it a name
            at_home = not os.path.isdir(root + paths.CELL_SHM)
            return os.open(root + (paths.SHM if at_home else paths.CELL_SHM), os.O_RDWR | os.O_TMPFILE | os.O_CLOEXEC, 0o600)
        return portable.memfd_create(m.name, portable.MFD_CLOEXEC | portable.MFD_ALLOW_SEALING)

    async def take(self, sock: socket.socket, m: Ahead, root: str = "") -> None:
        """Receive the parts of an area that ``m`` announces from ``sock``. Raises :class:`wire.WireError` for malformed input.

        ``root`` is the guest's root directory as the keeper sees it.
        """
        if m.number not in self._files:
            if len(self._files) == MOST:
                raise wire.WireError(f"more than {MOST} areas of shared memory")
            self._files[m.number] = self._make(m, root)
        fd = self._files[m.number]
        for start, end in [*m.parts, *m.zeros]:
            if not 0 <= start < end <= _LARGEST:
                raise wire.WireError(f"no part of shared memory: {start} to {end}")
        for start, end in m.zeros:
            syscalls.fallocate(fd, _PUNCH, start, end - start)
        loop, view = asyncio.get_running_loop(), memoryview(bytearray(min(_CHUNK, sum(end - start for start, end in m.parts))))
        for start, end in m.parts:
            while start < end:
                n = await loop.sock_recv_into(sock, view[: end - start])
                if not n:
                    raise EOFError("the source closed the connection in the middle of shared memory")
                pwrite_all(fd, view[:n], start)
                start += n

    def take_originals(self, img_dir: str, originals: Iterable[Original]) -> None:
        """At home, open the original deleted files that the guest shares with other processes. See :mod:`mig.criu.unlinked`."""
        self._originals = unlinked.open_originals(img_dir, originals)

    def whole(self, areas: Iterable[tuple[str, int, int]]) -> dict[str, int]:
        """Size the files of ``areas`` (:attr:`mig.messages.migration.Images.shared`) and return them by image name.

        Raises :class:`wire.WireError` for an invalid area.
        """
        files = dict(self._originals)
        for image, number, size in areas:
            if number not in self._files or not 0 < size <= _LARGEST or not _IMAGE.fullmatch(image):
                raise wire.WireError(f"{size} bytes of shared memory {number} are to be here, and not in {image!r}")
            files[image] = self._files[number]
            os.ftruncate(files[image], size)
        return files

    def close(self) -> None:
        """Close our descriptors of the files. Idempotent."""
        for fd in (*self._files.values(), *self._originals.values()):
            os.close(fd)
        self._files, self._originals = {}, {}


def lead(img_dir: str, files: Mapping[str, int]) -> list[int]:
    """Patch the image directory so that the CRIU worker, a child of this process, uses these files. This requires the shim.

    Return additional descriptors that must stay open until the restore is complete.
    """
    opened = []
    semaphores.substitute(img_dir, files)
    for image, fd in files.items():
        if image.startswith(semaphores.IN_IMAGES):
            continue
        if image.startswith(unlinked.ORIGINAL):
            opened += unlinked.lead_to_original(img_dir, image, fd)
            continue
        os.rename(f"{img_dir}/{image}", f"{img_dir}/{image}{_EMPTY}")
        with open(f"{img_dir}/{image}{_OURS}", "x") as f:
            f.write(f"{os.getpid()} {fd}")
    return opened
