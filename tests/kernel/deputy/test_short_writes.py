"""Writes to pipes that a freeze would end early return what they return undisturbed."""

from __future__ import annotations

import asyncio
import fcntl
import os
import threading
from collections.abc import Iterator

import pytest

from mig.criu.hide_memory import read_areas
from mig.deputy import short_writes
from mig.errors import CannotMove
from mig.kernel import procfs
from mig.memory import inject
from tests.support.kernel.deputy_lab import Start, Target, built, start
from tests.support.waiting import until

__all__ = ["built", "start"]

WRITER = """
import os, sys
w, how, n = int(sys.argv[1]), sys.argv[2], int(sys.argv[3])
data = bytes(i * 7 % 251 for i in range(n))
print("up", flush=True)
print(os.write(w, data) if how == "write" else os.writev(w, [data[:70001], b"", data[70001:]]), flush=True)
"""


def data(n: int) -> bytes:
    return bytes(i * 7 % 251 for i in range(n))


@pytest.fixture
def pipe() -> Iterator[tuple[int, int]]:
    r, w = os.pipe()
    yield r, w
    os.close(r)


def writer(start: Start, pipe: tuple[int, int], how: str, n: int) -> Target:
    """One that waits in its write, of which the pipe holds the beginning."""
    w = pipe[1]
    t = start(WRITER, str(w), how, str(n), pass_fds=[w])
    os.close(w)
    until(lambda: (c := procfs.syscall(t.pid, t.pid)) is not None and c.nr in short_writes.CALLS and c.args[0] == w, "in its write")
    return t


def read(r: int, n: int = 1 << 30) -> bytes:
    """Up to ``n`` bytes, or all until the writer has ended."""
    out = bytearray()
    while len(out) < n and (piece := os.read(r, min(n - len(out), 1 << 16))):
        out += piece
    return bytes(out)


@pytest.mark.parametrize("how", ["write", "writev"])
def test_what_a_pipe_can_have_room_for_is_written_at_once(start: Start, pipe: tuple[int, int], how: str) -> None:
    t = writer(start, pipe, how, 500_000)
    asyncio.run(short_writes.freeze(t.group))
    assert t.group.is_frozen() and procfs.status(t.pid).tracer == 0
    t.group.thaw()
    assert t.line() == "500000"
    assert read(pipe[0]) == data(500_000)


def test_the_freeze_waits_for_a_reader_where_there_is_no_room(start: Start, pipe: tuple[int, int]) -> None:
    fcntl.fcntl(pipe[1], fcntl.F_SETPIPE_SZ, short_writes.MAX_PIPE_SIZE)
    t = writer(start, pipe, "write", 3_000_000)
    got: list[bytes] = []
    reader = threading.Thread(target=lambda: got.append(read(pipe[0])))
    reader.start()
    asyncio.run(short_writes.freeze(t.group, timeout=60))
    assert t.group.is_frozen()
    t.group.thaw()
    assert t.line() == "3000000"
    reader.join()
    assert got == [data(3_000_000)]


def test_the_beginning_of_tracking_ends_no_write_early(start: Start, pipe: tuple[int, int]) -> None:
    t = writer(start, pipe, "write", 900_000)
    memory = [(a.mapping.start, a.mapping.end) for a in read_areas(t.pid)]
    begun = inject.track({t.pid: memory})[t.pid]
    assert not isinstance(begun, str)
    os.close(begun[0])
    assert t.line() == "900000"
    assert read(pipe[0]) == data(900_000)


def test_a_write_that_nobody_reads_tells_what_it_has_written(start: Start, pipe: tuple[int, int]) -> None:
    t = writer(start, pipe, "write", 3_000_000)
    asyncio.run(short_writes.freeze(t.group, timeout=0.1))
    assert t.group.is_frozen() and procfs.status(t.pid).tracer == 0
    t.group.thaw()
    assert t.line() == str(short_writes.MAX_PIPE_SIZE)
    assert read(pipe[0]) == data(short_writes.MAX_PIPE_SIZE)


def test_a_move_is_refused_rather_than_cut_a_large_write_short(start: Start, pipe: tuple[int, int]) -> None:
    t = writer(start, pipe, "writev", 3_000_000)
    with pytest.raises(CannotMove, match="one write of 3000000 bytes"):
        asyncio.run(short_writes.wait_for_large([t.pid], timeout=0.1))
    got: list[bytes] = []
    reader = threading.Thread(target=lambda: got.append(read(pipe[0])))
    reader.start()
    asyncio.run(short_writes.wait_for_large([t.pid], timeout=180))
    assert t.line() == "3000000"
    reader.join()
    assert got == [data(3_000_000)]
