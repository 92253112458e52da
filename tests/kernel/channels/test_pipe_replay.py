"""A guest whose host has died goes on from a mark: nobody at the other ends of its pipes notices.  Real pipes, TCP over loopback."""

from __future__ import annotations

import asyncio
import os
import subprocess
import sys

from mig.channels.base import OUTPUT_WINDOW
from mig.channels.cell_pipe import cell_pipe
from mig.channels.home_end import nothing
from mig.channels.home_input import HomeInput
from mig.channels.home_output import HomeOutput
from mig.channels.home_pipe import home_pipe
from mig.channels.tty_modes import unread
from tests.support.kernel.channels_lab import Reader, cell_end, connection, fill, in_loop, is_broken, until, write_all


@in_loop
async def test_what_a_guest_writes_again_is_not_read_twice() -> None:
    r, w = os.pipe()
    told: list[tuple[int, str]] = []
    home = home_pipe(w, "w", on_differs=lambda at, text: told.append((at, text)))
    reader = Reader(r)
    data = os.urandom(1 << 20)
    cell, guest = cell_end(home, "w")
    await write_all(guest, data[:1000])
    await cell.drain()
    home.mark(1)
    cell.resume()
    await write_all(guest, data[1000:700000])
    await until(lambda: len(reader.data) == 700000)
    for _ in range(2):
        cell.close()
        os.close(guest)
        home.rewind(1)
        cell, guest = cell_end(home, "w")
        await write_all(guest, data[1000:300000])
        await asyncio.sleep(0.01)
    await write_all(guest, data[300000:])
    os.close(guest)
    await until(lambda: reader.eof)
    assert reader.data == data and not told
    cell.close()
    home.close()


@in_loop
async def test_a_guest_reads_again_what_it_had_read() -> None:
    r, w = os.pipe()
    home = home_pipe(r, "r")
    data = os.urandom(5 << 20)
    cell, guest = cell_end(home, "r")
    feeder = asyncio.create_task(write_all(w, data))
    first = Reader(guest)
    await until(lambda: len(first.data) > 1000000)
    await home.hold()
    first.pause()
    unread = cell.rest()
    home.mark(1)
    at = len(first.data)
    cell.resume()
    home.resume()
    first.go_on()
    await until(lambda: len(first.data) > 4000000)
    for more in (2000000, 0):
        cell.close()
        first.close()
        home.rewind(1)
        cell, guest = cell_end(home, "r", prefix=unread)
        first = Reader(guest)
        await until(lambda more=more, first=first: len(first.data) > more)
    await feeder
    os.close(w)
    await until(lambda: first.eof)
    assert first.data == data[at:]
    cell.close()
    home.close()


@in_loop
async def test_a_guest_that_had_closed_its_output_repeats_it_in_peace() -> None:
    r, w = os.pipe()
    told: list[tuple[int, str]] = []
    closed: list[int] = []
    home = home_pipe(w, "w", on_closed=lambda: closed.append(1), on_differs=lambda at, text: told.append((at, text)))
    reader = Reader(r)
    home.mark(1)
    data = os.urandom(600000)
    cell, guest = cell_end(home, "w")
    await write_all(guest, data)
    os.close(guest)
    await until(lambda: reader.eof and closed)
    for _ in range(2):
        cell.close()
        home.rewind(1)
        assert not home.idle and home.fd >= 0  # a cell at home would get no descriptor, but has to prepare one
        cell, guest = cell_end(home, "w")
        await write_all(guest, data)
        await until(lambda: home.idle)
        await asyncio.sleep(0.01)
        assert not is_broken(guest, write=False)
        os.close(guest)
        await cell.finish()
    assert not told
    cell.close()
    home.rewind(1)
    cell, guest = cell_end(home, "w")
    await write_all(guest, data + b"!")
    await until(lambda: is_broken(guest))
    assert told == [(600000, "it writes more than before it closed this")]
    assert closed == [1] and reader.data == data
    os.close(guest)
    cell.close()
    home.close()


@in_loop
async def test_a_reader_that_has_gone_is_gone_when_the_guest_has_repeated_what_it_wrote() -> None:
    r, w = os.pipe()
    home = home_pipe(w, "w")
    home.mark(1)
    cell, guest = cell_end(home, "w")
    data = os.urandom(200000)
    reader = Reader(r)
    await write_all(guest, data)
    await until(lambda: len(reader.data) == len(data))
    for _ in range(2):
        cell.close()
        os.close(guest)
        home.rewind(1)
        reader.close()
        cell, guest = cell_end(home, "w")
        await asyncio.sleep(0.01)
        assert not is_broken(guest, write=False)
        await write_all(guest, data)
        await until(lambda guest=guest: is_broken(guest, write=False))
    cell.close()
    os.close(guest)
    home.close()


@in_loop
async def test_a_slow_reader_does_not_stop_a_guest_that_repeats() -> None:
    """It had written so much before, and may have gone on to something for which the reader waits."""
    r, w = os.pipe()
    home = home_pipe(w, "w")
    home.mark(1)
    cell, guest = cell_end(home, "w")
    sent = 0
    for again in range(4):
        if again:
            cell.close()
            os.close(guest)
            home.rewind(1)
            cell, guest = cell_end(home, "w")
            await write_all(guest, bytes(sent))
        sent += await fill(guest)
        assert OUTPUT_WINDOW <= sent <= OUTPUT_WINDOW + (192 << 10)
    reader = Reader(r)
    os.close(guest)
    await until(lambda: reader.eof)
    assert len(reader.data) == sent
    cell.close()
    home.close()


@in_loop
async def test_a_guest_that_repeats_something_else_is_told_once_and_its_reader_goes_on() -> None:
    r, w = os.pipe()
    told: list[tuple[int, str]] = []
    home = home_pipe(w, "w", on_differs=lambda at, text: told.append((at, text)))
    reader = Reader(r)
    cell, guest = cell_end(home, "w")
    await write_all(guest, b"before")
    await cell.drain()
    home.mark(1)
    cell.resume()
    await write_all(guest, b"it is 10:00, all is well\n")
    await until(lambda: reader.data.endswith(b"\n"))
    cell.close()
    os.close(guest)
    home.rewind(1)
    cell, guest = cell_end(home, "w")
    for piece in (b"it is ", b"11:30, all is", b" well\nit is over\n"):
        await write_all(guest, piece)
        await asyncio.sleep(0.005)
    os.close(guest)
    await until(lambda: reader.eof)
    assert reader.data == b"beforeit is 10:00, all is well\nit is over\n"
    assert told == [(7, "it writes something else")]
    cell.close()
    home.rewind(1)
    told.clear()
    cell, guest = cell_end(home, "w")
    await write_all(guest, b"it is 1")
    os.close(guest)  # it ends before it has come to where it was
    await cell.finish()
    assert told == [(7, "it writes less")]
    cell.close()
    home.close()


@in_loop
async def test_a_guest_reads_the_end_of_its_input_again_after_the_same_bytes() -> None:
    r, w = os.pipe()
    home = home_pipe(r, "r")
    home.mark(1)
    data = os.urandom(3 << 20)  # more than is kept in memory
    cell, guest = cell_end(home, "r")
    reader = Reader(guest)
    await write_all(w, data)
    os.close(w)
    await until(lambda: reader.eof)
    for _ in range(2):
        cell.close()
        home.rewind(1)
        assert not home.idle
        cell, guest = cell_end(home, "r")
        again = Reader(guest)
        await until(lambda again=again: again.eof)
        assert again.data == data and home.idle
    cell.close()
    home.close()


@in_loop
async def test_a_guest_that_had_closed_its_input_finds_what_it_had_been_given_and_the_end() -> None:
    r, w = os.pipe()
    closed: list[int] = []
    home = home_pipe(r, "r", on_closed=lambda: closed.append(1))
    home.mark(1)
    cell, guest = cell_end(home, "r")
    await write_all(w, b"some more than it reads")
    reader = Reader(guest)
    await until(lambda: reader.data)
    reader.close()
    await until(lambda: closed)
    for _ in range(2):
        cell.close()
        home.rewind(1)
        assert home.fd >= 0
        cell, guest = cell_end(home, "r")
        reader = Reader(guest)
        await until(lambda reader=reader: reader.eof)
        assert reader.data == b"some more than it reads"
        await asyncio.sleep(0.01)
    assert closed == [1]
    cell.close()
    home.close()
    os.close(w)


@in_loop
async def test_of_shared_input_only_what_the_guest_read_is_given_again() -> None:
    """It polls, and so is shown what is still in home's pipe."""
    program = """
import os, select, time
while not select.select([0], [], [], 0)[0]: time.sleep(0.01)
print(os.read(0, 4), flush=True)
time.sleep(100)
"""
    r, w = os.pipe()
    shell = os.dup(r)
    home = home_pipe(r, "r", shared=True)
    home.mark(1)
    await write_all(w, b"one\ntwo\n")
    for again in range(3):
        pr, pw = os.pipe()
        a, b = connection()
        job = subprocess.Popen([sys.executable, "-S", "-c", program], stdin=pr, stdout=subprocess.PIPE)
        os.close(pr)
        cell = cell_pipe(pw, b, "r", shared=True, pids=lambda job=job: [job.pid])
        home.attach(a)
        cell.start()
        assert job.stdout is not None
        assert await asyncio.to_thread(job.stdout.readline) == b"b'one\\n'\n"
        await until(lambda: unread(shell) == 4)
        job.kill()
        job.wait()
        job.stdout.close()
        cell.close()
        if not again:
            home.detach()
        home.rewind(1)
    assert os.read(shell, 100) == b"two\n"
    home.close()
    os.close(shell)
    os.close(w)


@in_loop
async def test_nothing_is_remembered_when_the_last_mark_is_forgotten_and_the_guest_has_caught_up() -> None:
    r, w = os.pipe()
    in_r, in_w = os.pipe()
    home, home_in = HomeOutput(w, nothing, nothing, nothing), HomeInput(in_r, False, nothing, nothing)
    reader = Reader(r)
    for end in (home, home_in):
        end.mark(1)
    for again in (False, True):
        cell, guest = cell_end(home, "w")
        cell_in, guest_in = cell_end(home_in, "r")
        if not again:
            await write_all(in_w, b"question")
        await write_all(guest, b"answer")
        got = Reader(guest_in)
        await until(lambda got=got: reader.data == b"answer" and got.data == b"question")
        cell.close()
        cell_in.close()
        got.close()
        os.close(guest)
        if not again:
            for end in (home, home_in):
                end.rewind(1)
                end.forget(-1)
                assert not end.has(1) and not end.idle
    assert home._dedup is None and home_in._log is None
    home.close()
    home_in.close()
    reader.close()
    os.close(in_w)
