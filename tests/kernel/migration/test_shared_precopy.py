"""Shared memory that goes ahead: what arrives is what there is when the processes stand still, whatever was done to it meanwhile."""

from __future__ import annotations

import asyncio
import mmap
import os
import socket
from collections.abc import Callable
from pathlib import Path

import pytest

from mig import wire
from mig.cell.restore.shared_memory import SharedMemory
from mig.criu import layout
from mig.kernel import portable, syscalls
from mig.memory.frames import PAGE
from mig.messages.message import read
from mig.messages.migration import Ahead
from mig.migration.shared_precopy import SharedPrecopy
from tests.support.waiting import first

SIZE = 24 << 20


async def moved(fd: int, change: Callable[[], None], images: Path) -> tuple[bytes | None, int]:
    """The memory at the other end, if the images lack it, and how much of it went in the pause."""
    image = layout.SHARED.format(os.fstat(fd).st_ino)
    ours, theirs = socket.socketpair()
    with ours, theirs:
        ours.setblocking(False)
        theirs.setblocking(False)
        there, ahead = SharedMemory(), SharedPrecopy()

        async def take_in() -> None:
            while (m := read(await wire.arecv(theirs), Ahead)) is not None:
                await there.take(theirs, m)

        receiver = asyncio.ensure_future(take_in())
        try:
            await ahead.send(ours, [os.getpid()])
            before = ahead.bytes
            change()
            left_out = ahead.left_out()
            assert ((os.fstat(fd).st_dev, os.fstat(fd).st_ino) in left_out) == (os.fstat(fd).st_size % PAGE == 0)
            await ahead.rest(ours)
            (images / image).touch()  # as CRIU does for each area that it finds
            lacking = ahead.lacking(str(images))
            await wire.asend(ours, op="images")
            await receiver
            files = there.whole(lacking)
            return os.pread(files[image], 2 * SIZE, 0) if image in files else None, ahead.bytes - before
        finally:
            ahead.close()
            there.close()


@pytest.mark.parametrize("changes", first(1, [40, 0, 1]))
def test_what_arrives_is_what_there_is(tmp_path: Path, changes: int) -> None:
    fd = portable.memfd_create("shared")
    os.ftruncate(fd, SIZE)
    with mmap.mmap(fd, SIZE) as memory:
        memory[:] = os.urandom(SIZE)
        syscalls.fallocate(fd, 3, 100 * PAGE, 3 * PAGE)
        memory[200 * PAGE : 210 * PAGE] = bytes(10 * PAGE)

        def change() -> None:
            for n in range(changes):
                memory[n * 7 * PAGE] ^= 1
                os.pwrite(fd, b"by write(2)", (300 + n * 3) * PAGE)
                memory[(600 + n * 5) * PAGE : (601 + n * 5) * PAGE] = bytes(PAGE)
            if changes > 1:
                memory[100 * PAGE] = 1
                syscalls.fallocate(fd, 3, 1000 * PAGE, 5 * PAGE)
                os.ftruncate(fd, SIZE - 3 * PAGE)
                os.ftruncate(fd, SIZE - 2 * PAGE)

        arrived, sent = asyncio.run(moved(fd, change, tmp_path))
    assert arrived == os.pread(fd, SIZE, 0)
    os.close(fd)
    assert sent == (2 * changes + (changes > 1)) * PAGE


def test_a_file_whose_last_page_is_not_whole_is_left_to_criu(tmp_path: Path) -> None:
    """A program may have written behind its end."""
    fd = portable.memfd_create("shared")
    os.write(fd, bytes(range(256)) * (SIZE // 256))
    assert asyncio.run(moved(fd, lambda: os.ftruncate(fd, SIZE - 1), tmp_path)) == (None, 0)
    os.close(fd)
