"""A guest that answers each line is marked, moved and killed at random: its user types and reads everything once, and in order."""

from __future__ import annotations

import asyncio
import contextlib
import hashlib
import os
import random
import termios

import pytest

from mig.channels.cell_terminal import CellTerminal
from mig.channels.home_terminal import HomeTerminal
from tests.support.kernel.channels_lab import Reader, connection, in_loop

LINES = 30
END = b"\x04"


def plain_terminal(by_lines: bool) -> tuple[int, int]:
    """A terminal that shows what is written to it and nothing else."""
    master, slave = os.openpty()
    modes = termios.tcgetattr(slave)
    modes[0] &= ~termios.ICRNL
    modes[1] &= ~termios.OPOST
    modes[3] &= ~(termios.ECHO if by_lines else termios.ECHO | termios.ICANON)
    termios.tcsetattr(slave, termios.TCSANOW, modes)
    return master, slave


def answers(text: bytes) -> bytes:
    """What a guest that has read ``text`` has written."""
    said, seen = b"", b""
    for line in text.splitlines(keepends=True):
        if line.endswith(b"\n"):
            seen = hashlib.sha256(seen + line).hexdigest().encode()
            said += seen * random.Random(seen).choice((0, 1, 1, 3, 40)) + b"\n"
    return said


class Cell:
    """A host's part: a terminal with a guest, all of whose memory is what it has ``read`` and how much it has ``said``."""

    def __init__(self, home: HomeTerminal, by_lines: bool, read: bytes, said: int, unread: bytes) -> None:
        self.read, self.said = read, said
        master, self.slave = plain_terminal(by_lines)
        os.set_blocking(self.slave, False)
        here, there = connection()
        self.end = CellTerminal(master, there, prefix=unread, pids=lambda: [os.getpid()])
        home.attach(here)
        self.end.start()

    def run(self) -> bool:
        """One step, as far as it can be done without waiting; False: it waits."""
        with contextlib.suppress(BlockingIOError):
            if rest := answers(self.read)[self.said :]:
                self.said += os.write(self.slave, rest)
            else:
                self.read += os.read(self.slave, 1024) or END
            return True
        return False

    async def stop(self) -> bytes:
        """It stands still, and home has all that it wrote: returns what it has not read."""
        await self.end.drain()
        self.end.rest()  # of a move that could not be undone
        return self.end.rest()

    def close(self) -> None:
        self.end.close()
        os.close(self.slave)


@pytest.mark.parametrize("by_lines", [True, False], ids=["lines", "raw"])
@pytest.mark.parametrize("lot", range(8))
@in_loop
async def test_nobody_at_the_terminal_notices(lot: int, by_lines: bool) -> None:
    lots = random.Random(lot)
    typed = b"".join(lots.choice((b"%d %s\n" % (n, b"x" * lots.choice((0, 5, 300))),) * 5 + (END,)) for n in range(LINES))
    user, terminal = plain_terminal(by_lines)
    told: list[object] = []
    home = HomeTerminal(terminal, os.getpid(), on_differs=lambda *what: told.append(what))
    screen = Reader(os.dup(user))

    async def type_all() -> None:
        rest = typed
        while rest:
            n = lots.choice((1, 7, 40, 1000))
            os.write(user, rest[:n])
            rest = rest[n:]
            await asyncio.sleep(lots.choice((0, 0.001, 0.01)))

    typing = asyncio.create_task(type_all())
    cell = Cell(home, by_lines, b"", 0, b"")
    marks: dict[int, tuple[bytes, int, bytes]] = {}
    number = deaths = 0
    while cell.read != typed or cell.said < len(answers(typed)):
        assert typed.startswith(cell.read)
        for _ in range(lots.choice((1, 5, 30))):
            if not cell.run():
                await asyncio.sleep(lots.choice((0, 0.001)))
        match lots.choice(("run", "run", "mark", "move", "die", "forget")):
            case "mark" | "move" as what:
                await home.hold()
                unread = await cell.stop()
                if what == "mark":
                    number += 1
                    home.mark(number)
                    marks[number] = cell.read, cell.said, unread
                if what == "mark" or lots.random() < 0.3:
                    cell.end.resume()
                    home.resume()
                else:
                    old, cell = cell, Cell(home, by_lines, cell.read, cell.said, unread)
                    old.close()
            case "die" if marks and deaths < 8:
                deaths += 1
                to = lots.choice(list(marks))
                marks = {n: m for n, m in marks.items() if n <= to}
                cell.close()
                await asyncio.sleep(lots.choice((0, 0.005)))  # home may have seen its connection end
                assert home.has(to)
                home.rewind(to)
                cell = Cell(home, by_lines, *marks[to])
            case "forget" if marks:
                before = lots.choice([-1, *marks])
                marks = {n: m for n, m in marks.items() if n >= before >= 0}
                home.forget(before)
    await cell.end.finish()
    await home.finished()
    while len(screen.data) < len(answers(typed)):
        await asyncio.sleep(0.001)
    assert screen.data == answers(typed) and not told
    await typing
    cell.close()
    home.close()
    screen.close()
    for fd in (user, terminal):
        os.close(fd)
