"""A guest that does the same for the same input is marked, moved and killed at random: those at home read and write as if it never was."""

from __future__ import annotations

import asyncio
import contextlib
import dataclasses
import hashlib
import os
import random
from typing import Any

import pytest

from mig.channels.home_pipe import HomePipe, home_pipe
from tests.support.kernel.channels_lab import Reader, cell_end, in_loop, through_relay, write_all
from tests.support.waiting import some


@dataclasses.dataclass
class Program:
    """Reads pieces of its input and answers each with a text that only they decide; its memory is all here, so that a copy goes on as it
    would have done."""

    lot: int
    steps: int = 60
    unread: bytes = b""  # of the piece that it waits for
    unsaid: bytes = b""
    seen: str = ""
    input_over: bool = False
    wants_to_close: str = ""
    closed: str = ""
    """Its input (r) and its output (w)."""

    def next(self) -> int:
        """How much it wants to read next."""
        if "r" in self.closed + self.wants_to_close:
            return 0
        return random.Random(f"{self.lot} {self.steps}").choice((0, 1, 100, 5000, 70000, 200000))

    def think(self) -> None:
        """A piece was read, or its input is over."""
        self.seen = hashlib.sha256(self.seen.encode() + self.unread).hexdigest()
        self.unread = b""
        self.steps -= 1
        lots = random.Random(f"{self.lot} {self.seen}")
        if "w" not in self.closed + self.wants_to_close:
            self.unsaid = lots.choice((b"", self.seen.encode(), lots.randbytes(lots.choice((300, 9000, 150000)))))
        if lots.random() < 0.03:
            self.wants_to_close += lots.choice("rw")


def expected(program: Program, text: bytes) -> bytes:
    """What it writes when nothing ever happens to it."""
    said = b""
    while program.steps:
        n = program.next()
        program.unread, text = text[:n], text[n:]
        program.think()
        said += program.unsaid
        program.unsaid = b""
    return said


class Cell:
    """A host's part: a program with its two pipes."""

    def __init__(self, program: Program, home_in: HomePipe, home_out: HomePipe, unread: bytes, shared: bool) -> None:
        more: dict[str, Any] = {"shared": True, "pids": lambda: [os.getpid()]} if shared else {}
        self.program = dataclasses.replace(program)
        self.input = self.output = None  # type: CellPipe | None
        self.stdin = self.stdout = -1
        if "r" in program.closed:
            home_in.detach()
        else:
            self.input, self.stdin = cell_end(home_in, "r", prefix=unread, **more)
            os.set_blocking(self.stdin, False)
        if "w" in program.closed:
            home_out.detach()
        else:
            self.output, self.stdout = cell_end(home_out, "w")
            os.set_blocking(self.stdout, False)

    def run(self) -> bool:
        """One step, as far as it can be done without waiting; False: it waits."""
        p = self.program
        if p.unsaid:
            with contextlib.suppress(BlockingIOError):
                p.unsaid = p.unsaid[os.write(self.stdout, p.unsaid) :]
                return True
            return False
        if p.wants_to_close:
            which, p.wants_to_close = p.wants_to_close[0], p.wants_to_close[1:]
            if which not in p.closed:
                p.closed += which
                os.close(self.stdin if which == "r" else self.stdout)
                p.unread = b"" if which == "r" else p.unread
            return True
        if not p.steps:
            return False
        if (n := p.next() - len(p.unread)) and not p.input_over:
            with contextlib.suppress(BlockingIOError):
                data = os.read(self.stdin, n)
                p.unread += data
                p.input_over = not data
                return True
            return False
        p.think()
        return True

    async def stop(self) -> bytes:
        """It stands still, and home has all that it wrote and knows what it closed before: returns what it has not read."""
        for _ in range(20 if self.program.closed else 0):  # a freeze takes longer
            await asyncio.sleep(0.001)
        if self.output is not None:
            await self.output.drain()
        if self.input is None:
            return b""
        await self.input.drain()
        return self.input.rest()

    def go_on(self) -> None:
        """It runs on here."""
        for end in (self.input, self.output):
            if end is not None:
                end.resume()

    def close(self) -> None:
        for end, which, fd in ((self.input, "r", self.stdin), (self.output, "w", self.stdout)):
            if end is not None:
                end.close()
            if which not in self.program.closed:
                os.close(fd)


@pytest.mark.parametrize("shared", [False, True], ids=["alone", "shared"])
@pytest.mark.parametrize("lot", range(12))
@in_loop
async def test_nobody_at_home_notices(lot: int, shared: bool) -> None:
    await play(lot, shared)


@through_relay
@pytest.mark.parametrize(("lot",), some(((lot,) for lot in range(12)), (0,), (1,), others=pytest.mark.thorough))
@in_loop
async def test_nobody_at_home_notices_offloads(lot: int) -> None:
    await play(lot, shared=False)


async def play(lot: int, shared: bool) -> None:
    lots = random.Random(lot)
    text = lots.randbytes(1 << 20)
    if shared:
        text = text[: 100 << 10]  # it takes a look at the guest for each piece
    in_r, in_w = os.pipe()
    out_r, out_w = os.pipe()
    told: list[object] = []
    home_in = home_pipe(in_r, "r", shared=shared)
    home_out = home_pipe(out_w, "w", on_differs=lambda *what: told.append(what))
    reader = Reader(out_r)

    async def feed() -> None:
        rest = text
        while rest and not home_in.closed:
            n = lots.choice((10, 3000, 100000))
            with contextlib.suppress(BrokenPipeError):
                await write_all(in_w, rest[:n])
            rest = rest[n:]
            await asyncio.sleep(lots.choice((0, 0, 0.001)))
        os.close(in_w)

    feeder = asyncio.create_task(feed())
    cell = Cell(Program(lot), home_in, home_out, b"", shared)
    marks: dict[int, tuple[Program, bytes]] = {}
    number = deaths = 0
    while cell.program.steps or cell.program.unsaid or cell.program.wants_to_close:
        for _ in range(lots.choice((1, 5, 30))):
            if not cell.run():
                await asyncio.sleep(0.001)
        await asyncio.sleep(0)
        match lots.choice(("run", "run", "mark", "move", "die", "slow", "forget")):
            case "mark" | "move" as what:
                await home_in.hold()
                unread = await cell.stop()
                if what == "mark":
                    number += 1
                    home_in.mark(number)
                    home_out.mark(number)
                    marks[number] = dataclasses.replace(cell.program), unread
                if what == "mark" or lots.random() < 0.3:
                    cell.go_on()
                    home_in.resume()
                else:
                    old, cell = cell, Cell(cell.program, home_in, home_out, unread, shared)
                    old.close()
            case "die" if marks and deaths < 8:
                deaths += 1
                to = lots.choice(list(marks))
                marks = {n: m for n, m in marks.items() if n <= to}
                cell.close()
                await asyncio.sleep(lots.choice((0, 0.005)))  # home may have seen its connections end
                for end in (home_in, home_out):
                    assert end.has(to)
                    end.rewind(to)
                cell = Cell(marks[to][0], home_in, home_out, marks[to][1], shared)
            case "forget" if marks:
                before = lots.choice([-1, *marks])
                marks = {n: m for n, m in marks.items() if n >= before >= 0}
                home_in.forget(before)
                home_out.forget(before)
            case "slow":
                reader.pause()
                asyncio.get_running_loop().call_later(lots.choice((0.001, 0.02)), reader.go_on)
    if cell.output is not None:
        await cell.output.finish()
    await home_out.finished()
    wanted = expected(Program(lot), text)
    while len(reader.data) < len(wanted):
        await asyncio.sleep(0.001)
    assert reader.data == wanted and not told
    feeder.cancel()
    with contextlib.suppress(asyncio.CancelledError):
        await feeder
    cell.close()
    home_in.close()
    home_out.close()
    reader.close()
