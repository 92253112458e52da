"""Pipes that the relay copies by itself: when it takes them, and that nothing is lost when it hands them back."""

from __future__ import annotations

import asyncio
import contextlib
import os
import random
import signal
import socket
import subprocess
import sys
from collections.abc import AsyncIterator
from pathlib import Path

import pytest

from mig.channels.base import OUTPUT_WINDOW, WINDOW, reopen
from mig.channels.cell_pipe import cell_pipe
from mig.channels.frames import MAX_PAYLOAD, Kind, header, number
from mig.channels.home_pipe import home_pipe
from mig.channels.offload import BUSY
from mig.channels.tty_modes import unread
from mig.trust import relay_control
from tests.support.kernel.channels_lab import Reader, cell_end, connection, fill, in_loop, is_broken, through_relay, until, write_all

pytestmark = through_relay
both_directions = pytest.mark.parametrize("direction", ["w", "r"], ids=["output", "input"])


def pipe_threads() -> list[str]:
    """Return the state, such as S or D, of each of the relay's threads for pipes."""
    states = []
    for task in Path(f"/proc/{relay_control.pid()}/task").iterdir():
        with contextlib.suppress(FileNotFoundError, ProcessLookupError):
            states += [(task / "stat").read_text().rpartition(") ")[2][0]] * (task.name != str(relay_control.pid()))
    return states


class Pipe:
    """A proxied pipe with both its ends. The test writes to ``writer``, and ``reader`` collects what arrives."""

    def __init__(self, direction: str) -> None:
        r, w = os.pipe()
        self.direction, self.lost = direction, list[Exception]()
        self.home = home_pipe(w if direction == "w" else r, direction, on_lost=self.lost.append)
        self.cell, guest = cell_end(self.home, direction, on_lost=self.lost.append)
        self.writer, self.reader = (guest, Reader(r)) if direction == "w" else (w, Reader(guest))
        self.sent = bytearray()

    async def write(self, data: bytes) -> None:
        self.sent += data
        await write_all(self.writer, data)

    async def delivered(self) -> None:
        await until(lambda: len(self.reader.data) >= len(self.sent))
        assert self.reader.data == self.sent

    async def offload(self) -> None:
        """Pass lines until the relay has both ends."""
        while len(pipe_threads()) != 2:
            await self.write(b"line\n")
            await self.delivered()
        await asyncio.sleep(0.01)

    def close(self) -> None:
        self.cell.close()
        self.home.close()
        self.reader.close()
        os.close(self.writer)


@contextlib.asynccontextmanager
async def offloaded(direction: str) -> AsyncIterator[Pipe]:
    with contextlib.closing(Pipe(direction)) as pipe:
        await pipe.offload()
        yield pipe


@both_directions
@in_loop
async def test_data_flows_while_the_owners_loop_is_blocked(direction: str) -> None:
    async with offloaded(direction) as pipe:
        os.set_blocking(pipe.writer, True)
        os.set_blocking(pipe.reader.fd, True)
        for size in (1, 4096, 60_000) * 60:  # several windows, so credit returns too
            data, got = os.urandom(size), b""
            assert os.write(pipe.writer, data) == size
            while len(got) < size:
                got += os.read(pipe.reader.fd, size)
            assert got == data


@both_directions
@pytest.mark.parametrize("seed", range(2))
@in_loop
async def test_recalls_at_random_moments_lose_and_repeat_nothing(direction: str, seed: int) -> None:
    dice = random.Random(seed)
    async with offloaded(direction) as pipe:

        async def feed() -> None:
            for _ in range(150):
                await pipe.write(dice.randbytes(dice.choice((1, 100, 5000, 70_000, 300_000))))
                await asyncio.sleep(0)

        feeder = asyncio.create_task(feed())
        while not feeder.done():
            if dice.random() < 0.3:
                pipe.reader.pause()
            await asyncio.sleep(dice.choice((0, 0.001, 0.01)))
            await pipe.home.hold()
            await pipe.cell.sync()
            pipe.home.resume()
            pipe.reader.go_on()
        await feeder
        await pipe.delivered()
        await pipe.offload()
        assert not pipe.lost


@both_directions
@in_loop
async def test_a_stalled_reader_bounds_the_data_under_way_and_does_not_delay_a_move(direction: str) -> None:
    window = OUTPUT_WINDOW if direction == "w" else WINDOW
    async with offloaded(direction) as pipe:
        pipe.reader.pause()
        taken = await fill(pipe.writer)
        assert window // 2 <= taken <= window + (128 << 10)  # and two pipes of 64 KiB
        await pipe.home.hold()
        await pipe.cell.drain()
        await until(lambda: not pipe_threads())
        assert pipe.home.idle == (direction == "r")
        pipe.home.resume()
        pipe.cell.resume()
        pipe.sent += bytes(taken)
        pipe.reader.go_on()
        await pipe.delivered()


@both_directions
@in_loop
async def test_eof_follows_the_last_byte(direction: str) -> None:
    async with offloaded(direction) as pipe:
        await pipe.write(os.urandom(2 << 20))
        with open("/dev/null") as null:
            os.dup2(null.fileno(), pipe.writer)
        await until(lambda: pipe.reader.eof)
        assert pipe.reader.data == pipe.sent


@both_directions
@in_loop
async def test_the_writer_sees_the_reader_go(direction: str) -> None:
    async with offloaded(direction) as pipe:
        pipe.reader.close()
        await until(lambda: is_broken(pipe.writer, write=False))


@pytest.mark.thorough
@in_loop
async def test_an_idle_pipe_returns_to_its_owner_and_is_offloaded_again() -> None:
    async with offloaded("w") as pipe:
        await until(lambda: not pipe_threads())
        await pipe.offload()
        await pipe.write(os.urandom(3 << 20))
        await pipe.delivered()


@both_directions
@in_loop
async def test_the_owner_keeps_the_pipe_if_the_relay_is_out_of_descriptors(direction: str) -> None:
    with contextlib.closing(Pipe(direction)) as pipe:
        used = [int(fd) for fd in os.listdir(f"/proc/{relay_control.pid()}/fd")]
        free = [fd for fd in range(max(used) + 6) if fd not in used]
        relay_id = int(Path(f"/proc/{relay_control.pid()}/status").read_text().split("Uid:")[1].split()[0])
        limit = free[2 if direction == "w" else 3]  # too few for the command; too few for the thread
        argv = ["prlimit", f"--pid={relay_control.pid()}", f"--nofile={limit}"]
        subprocess.run(argv, user=relay_id, group=relay_id, check=True)  # its own user needs no CAP_SYS_RESOURCE
        await pipe.write(os.urandom(3 << 20))
        await pipe.delivered()
        assert not pipe_threads() and not pipe.lost


@pytest.mark.parametrize("is_killed", [False, True], ids=["serves", "killed"])
@in_loop
async def test_a_splice_that_waits_for_the_relay_with_the_pipe_locked_does_not_deadlock(is_killed: bool) -> None:
    """A guest's sendfile from a file of home does the same: it holds the pipe's mutex until the relay has brought the data."""
    async with offloaded("r") as pipe:
        near, far = connection()
        second_writer = reopen(pipe.reader.fd, os.O_WRONLY)
        os.set_blocking(second_writer, True)
        pipe.reader.pause()
        script = "import os; os.splice(0, 1, 1)"
        splicer = await asyncio.create_subprocess_exec(sys.executable, "-c", script, stdin=far, stdout=second_writer)
        with near, far:
            try:
                await until(lambda: Path(f"/proc/{splicer.pid}/syscall").read_text().startswith("275 "))
                await asyncio.sleep(0.01)
                await write_all(pipe.writer, b"b")
                await until(lambda: "D" in pipe_threads())
                if is_killed:
                    os.kill(relay_control.pid(), signal.SIGKILL)
                else:
                    near.sendall(b"a")
                assert await splicer.wait() == 0
            finally:
                far.shutdown(socket.SHUT_RDWR)
                os.close(second_writer)
        pipe.reader.go_on()
        if is_killed:
            await until(lambda: len(pipe.lost) == 2)
        else:
            pipe.sent += b"ab"
            await pipe.delivered()


@contextlib.asynccontextmanager
async def scripted_sender() -> AsyncIterator[tuple[socket.socket, Reader, list[Exception]]]:
    """Yield the connection of an offloaded output pipe of home, on which the test plays the keeper; its reader; and its errors."""
    r, w = os.pipe()
    lost: list[Exception] = []
    ours, theirs = connection()
    with contextlib.closing(home_pipe(w, "w", on_lost=lost.append)) as home, contextlib.closing(Reader(r)) as reader, ours:
        home.attach(theirs)
        ours.sendall((header(Kind.DATA, 1) + b"x") * BUSY)
        await until(lambda: pipe_threads() and len(reader.data) == BUSY)
        reader.data.clear()
        yield ours, reader, lost


@pytest.mark.parametrize("cut", [1, 5, 8])
@in_loop
async def test_a_recall_inside_a_frame_keeps_the_frame_whole(cut: int) -> None:
    r, w = os.pipe()
    ours, theirs = connection()
    frame = header(Kind.DATA, 6) + b"whole\n"
    with contextlib.closing(cell_pipe(w, theirs, "r")) as cell, open(r, "rb", buffering=0) as guest, ours:
        cell.start()
        ours.sendall(frame * BUSY)
        await until(pipe_threads)
        ours.sendall(frame + frame[:cut])
        await until(lambda: unread(r) == 6 * (BUSY + 1))
        sync = asyncio.create_task(cell.sync())
        await until(lambda: not pipe_threads())
        ours.sendall(frame[cut:] + header(Kind.ACK, 4) + number(1))
        await sync
        assert guest.read(1000) == b"whole\n" * (BUSY + 2)


@pytest.mark.parametrize("junk", [b"\xc8\0\0\0\0", b"\x01\x01\0\x01\0", header(Kind.CREDIT, 4) + number(1)], ids=["kind", "size", "credit"])
@in_loop
async def test_an_invalid_frame_is_a_lost_connection(junk: bytes) -> None:
    async with scripted_sender() as (keeper, _, lost):
        keeper.sendall(junk)
        await until(lambda: lost)


@in_loop
async def test_data_beyond_the_window_and_before_a_hangup_reaches_a_late_reader() -> None:
    """A drain sends the contents of the guest's pipe without credit."""
    async with scripted_sender() as (keeper, reader, lost):
        reader.pause()
        pieces = [os.urandom(MAX_PAYLOAD) for _ in range(2 * OUTPUT_WINDOW // MAX_PAYLOAD)]
        await asyncio.to_thread(keeper.sendall, b"".join(header(Kind.DATA, MAX_PAYLOAD) + piece for piece in pieces))
        keeper.shutdown(socket.SHUT_WR)
        await until(lambda: lost)
        reader.go_on()
        await until(lambda: len(reader.data) == 2 * OUTPUT_WINDOW)
        assert reader.data == b"".join(pieces)


@in_loop
async def test_writes_stay_atomic_beside_another_writer() -> None:
    """The pipe is offloaded and handed back repeatedly, with a backlog."""
    r, w = os.pipe()
    other, sizes = reopen(w, os.O_WRONLY), random.Random(1)
    os.set_blocking(r, False)
    home = home_pipe(w, "w", shared=True)
    cell, guest = cell_end(home, "w", shared=True)
    records = [b"<" + bytes(4094 if i % 300 < 50 else sizes.randrange(3000)) + b">" for i in range(6000)]
    got, left, threads = bytearray(), sum(map(len, records)), set()

    async def write() -> None:
        for i, record in enumerate(records):
            await write_all(guest, record)
            if i % 1500 == 1499:
                await cell.sync()

    writing = asyncio.ensure_future(write())
    while left:
        await asyncio.sleep(0)
        threads.add(len(pipe_threads()))
        with contextlib.suppress(BlockingIOError):
            got += (more := os.read(r, 5000))
            left -= len(more) - more.count(b"x")
            os.write(other, b"x")
    await writing
    pieces = [piece for piece in got.split(b"x") if piece]
    assert b"".join(pieces) == b"".join(records) and all(piece.endswith(b">") for piece in pieces)
    assert len(pieces) > 1 and 2 in threads
    for end in (cell, home):
        end.close()
    for fd in (r, other, guest):
        os.close(fd)
