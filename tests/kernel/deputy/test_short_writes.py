"""Writes and reads that a freeze would end early return what they return undisturbed."""

from __future__ import annotations

import asyncio
import fcntl
import os
import socket
import struct
import threading
import tty
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor

import pytest

from mig.criu.hide_memory import read_areas
from mig.deputy import short_writes
from mig.deputy.transfer_ends import MAX_PIPE_SIZE
from mig.errors import CannotMove, MoveFailed
from mig.kernel import procfs
from mig.memory import inject
from tests.support.kernel.deputy_lab import Start, Target, built, start
from tests.support.waiting import until

__all__ = ["built", "start"]

WRITER = """
import fcntl, os, socket, sys, termios
w, how, n = int(sys.argv[1]), sys.argv[2], int(sys.argv[3])
data = bytes(i * 7 % 251 for i in range(n))
parts = [data[:70001], b"", data[70001:]]
if how == "/dev/tty":
    os.setsid()
    fcntl.ioctl(w, termios.TIOCSCTTY, 0)
    os.dup2(os.open(how, os.O_WRONLY), w)
s = socket.socket(fileno=w) if how.startswith("send") else None
os.setuid(1000)
print("up", flush=True)
calls = {"writev": lambda: os.writev(w, parts), "send": lambda: s.send(data), "sendmsg": lambda: s.sendmsg(parts)}
print(calls.get(how, lambda: os.write(w, data))(), flush=True)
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
    until(lambda: (c := procfs.syscall(t.pid, t.pid)) is not None and c.nr in (1, 20, 44, 46) and c.args[0] == w, "in its write")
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
    fcntl.fcntl(pipe[1], fcntl.F_SETPIPE_SZ, MAX_PIPE_SIZE)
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
    with pytest.raises(MoveFailed, match=f"returned {MAX_PIPE_SIZE} of 3000000 bytes"):
        asyncio.run(short_writes.freeze(t.group, timeout=0.1))
    assert t.group.is_frozen() and procfs.status(t.pid).tracer == 0
    t.group.thaw()
    assert t.line() == str(MAX_PIPE_SIZE)
    assert read(pipe[0]) == data(MAX_PIPE_SIZE)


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


def connection(kind: str) -> tuple[socket.socket, socket.socket]:
    """The receiving and the sending end, with small buffers."""
    if kind == "unix":
        return socket.socketpair()
    with socket.create_server(("127.0.0.1", 0)) as listener:
        listener.setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, 1 << 16)
        sending = socket.create_connection(listener.getsockname())
        sending.setsockopt(socket.SOL_SOCKET, socket.SO_SNDBUF, 1 << 16)
        return listener.accept()[0], sending


@pytest.mark.parametrize(("kind", "how"), [("tcp", "write"), ("tcp", "send"), ("unix", "sendmsg")])
def test_a_write_to_a_stalled_socket_is_completed(start: Start, kind: str, how: str) -> None:
    r, w = connection(kind)
    with r, w:
        size = w.getsockopt(socket.SOL_SOCKET, socket.SO_SNDBUF)
        t = writer(start, (r.fileno(), os.dup(w.fileno())), how, 900_000)
        asyncio.run(short_writes.freeze(t.group))
        t.group.thaw()
        assert t.line() == "900000"
        assert w.getsockopt(socket.SOL_SOCKET, socket.SO_SNDBUF) == size
        assert read(r.fileno(), 900_000) == data(900_000)


def test_the_rest_of_a_write_has_the_credentials_of_its_process(start: Start) -> None:
    r, w = connection("unix")
    with r:
        r.setsockopt(socket.SOL_SOCKET, socket.SO_PASSCRED, 1)
        t = writer(start, (r.fileno(), w.detach()), "send", 400_000)
        asyncio.run(short_writes.freeze(t.group))
        t.group.thaw()
        assert t.line() == "400000"
        senders = set()
        while (got := r.recvmsg(1 << 16, 64))[0]:
            senders.add(struct.unpack("iII", got[1][0][2])[:2])
        assert senders == {(t.pid, 1000)}


@pytest.mark.parametrize("side", ["slave", "master", "/dev/tty"])
def test_a_write_to_a_terminal_is_refused_or_completed(start: Start, side: str) -> None:
    master, slave = os.openpty()
    tty.setraw(slave)
    r, w = (slave, master) if side == "master" else (master, slave)
    try:
        t = writer(start, (r, os.dup(w)), side, 90_000)
        with pytest.raises(CannotMove, match="one write of 90000 bytes to a terminal"):
            asyncio.run(short_writes.wait_for_large([t.pid], timeout=0.05))
        t.group.freeze()  # before the reader begins
        with ThreadPoolExecutor(1) as other:
            got = other.submit(read, r, 90_000)
            asyncio.run(short_writes.freeze(t.group, timeout=120))
            t.group.thaw()
            count = int(t.line())
            os.write(w, bytes(90_000 - count))  # a failure must not leave the reader waiting
            assert count == 90_000 and got.result() == data(90_000)
    finally:
        os.close(master)
        os.close(slave)


def test_a_receive_that_waits_for_all_is_completed(start: Start) -> None:
    r, w = connection("unix")
    with r, w:
        w.sendall(b"first ")
        code = "import socket; print('up', flush=True); print(socket.socket(fileno=0).recv(10, socket.MSG_WAITALL))"
        t = start(code, stdin=r)
        until(lambda: (c := procfs.syscall(t.pid, t.pid)) is not None and c.nr == 45, "in its receive")
        t.group.freeze()
        w.sendall(b"half and more")
        asyncio.run(short_writes.freeze(t.group))
        t.group.thaw()
        assert t.line() == "b'first half'"


RANDOM = """
import os, select
fd, counts = os.open("/dev/urandom", os.O_RDONLY), set()
print("up", flush=True)
while not select.select([0], [], [], 0)[0] or not counts:
    counts.add(len(os.read(fd, 4 << 20)))
print(*counts, flush=True)
"""


def test_a_read_of_random_bytes_is_repeated(start: Start, pipe: tuple[int, int]) -> None:
    t = start(RANDOM, stdin=pipe[0])
    for _ in range(10):
        used = procfs.cpu_s(t.pid)
        until(lambda used=used: procfs.cpu_s(t.pid) > used, "it reads")
        asyncio.run(short_writes.freeze(t.group))
        t.group.thaw()
    os.close(pipe[1])
    assert t.line() == str(4 << 20)
