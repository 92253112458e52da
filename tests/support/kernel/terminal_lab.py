"""A terminal at home with a user and a shell, and one in a cell with a guest, for the tests of the channel between them."""

from __future__ import annotations

import asyncio
import fcntl
import os
import signal
import subprocess
import sys
import termios

from mig.channels.cell_terminal import CellTerminal
from mig.channels.home_terminal import HomeTerminal
from tests.support.kernel.channels_lab import connection, until

# The process that stands at home for the guest (argument: who has the terminal first); a line "f" or "b" gives and takes the terminal,
# "o" starts, or ends, another process of its job.
DEPUTY = """
import fcntl, os, select, signal, sys, termios
os.setsid()
fcntl.ioctl(0, termios.TIOCSCTTY, 0)
signal.signal(signal.SIGTTOU, signal.SIG_IGN)
signal.signal(signal.SIGHUP, signal.SIG_IGN)
signal.signal(signal.SIGINT, lambda *_: os.write(1, b"deputy got SIGINT\\n"))
r, w = os.pipe()
pid = os.fork()
if pid == 0:
    os.close(w)
    os.setpgid(0, 0)
    os.write(2, b"%d\\n" % os.getpid())  # only now: Python discards the signals that arrive before fork() returns
    # not for ever: a signal in the moment before the call would be told of only after it
    while not select.select([r], [], [], 0.1)[0]:
        pass
    os._exit(0)
other = 0
with open(int(sys.argv[1])) as commands:
    for line in commands:
        if line != "o\\n":
            os.tcsetpgrp(0, pid if line == "f\\n" else os.getpgrp())
        elif other:
            os.kill(other, signal.SIGKILL)
            os.waitpid(other, 0)
        elif (other := os.fork()) == 0:
            os.close(w)
            os.read(r, 1)
            os._exit(0)
        else:
            os.setpgid(other, pid)
        sys.stderr.write("done\\n")
        sys.stderr.flush()
"""


class Stage:
    """Home's pty with a user and a deputy, the cell's pty with a guest, and the channel between them."""

    def __init__(self, *command: str, foreground: bool = True, marked: bool = False) -> None:
        self.user, self.home_slave = os.openpty()
        os.set_blocking(self.user, False)
        self.screen = bytearray()
        asyncio.get_running_loop().add_reader(self.user, self._read)
        commands, self._tell = os.pipe()
        self._leader = subprocess.Popen(
            [sys.executable, "-S", "-c", DEPUTY, str(commands)],
            stdin=self.home_slave,
            stdout=self.home_slave,
            stderr=subprocess.PIPE,
            pass_fds=[commands],
            text=True,
        )
        os.close(commands)
        assert self._leader.stderr is not None
        self.deputy = int(self._leader.stderr.readline())
        self.foreground: list[bool] = []
        self.hangups = 0
        if foreground:
            self.give_terminal(True)
        self.told: list[tuple[int, str]] = []
        self.home = HomeTerminal(
            self.home_slave,
            self.deputy,
            on_foreground=self.foreground.append,
            on_hangup=self._hung_up,
            on_differs=lambda at, text: self.told.append((at, text)),
        )
        self._command = command
        self._modes = termios.tcgetattr(self.home_slave)
        self._size = fcntl.ioctl(self.home_slave, termios.TIOCGWINSZ, bytes(8))
        if marked:
            self.home.mark(1)
        self._start()

    def _start(self) -> None:
        """The guest in a cell: from its beginning."""
        self.cell_master, slave = os.openpty()
        termios.tcsetattr(slave, termios.TCSANOW, self._modes)
        fcntl.ioctl(slave, termios.TIOCSWINSZ, self._size)
        ready, go = os.pipe()
        waiting = ["sh", "-c", f'read go </dev/fd/{ready}; exec "$@"', "sh"]
        self.guest = subprocess.Popen(["setsid", "-c", *waiting, *self._command], stdin=slave, stdout=slave, stderr=slave, pass_fds=[ready])
        os.close(ready)
        self.slave = slave
        self.cell = self.new_cell(b"")
        self.cell.start()
        os.write(go, b"\n")
        os.close(go)

    async def lose_host(self) -> None:
        """The guest and its cell are gone, and home knows."""
        self.guest.kill()
        await until(lambda: self.guest.poll() is not None)
        self.cell.close()
        os.close(self.cell_master)
        os.close(self.slave)
        self.home.rewind(1)

    def go_on(self) -> None:
        """The guest runs again from its beginning, where mark 1 has to be."""
        self._start()

    def new_cell(self, prefix: bytes) -> CellTerminal:
        a, b = connection()
        cell = CellTerminal(os.dup(self.cell_master), b, prefix=prefix, pids=lambda: [self.guest.pid])
        self.home.attach(a)
        return cell

    async def move(self, *, give_up: bool = False) -> None:
        """The guest stands still, the channel goes over to a new connection, the guest goes on."""
        await self.home.hold()
        os.kill(self.guest.pid, signal.SIGSTOP)
        os.waitid(os.P_PID, self.guest.pid, os.WSTOPPED | os.WNOWAIT)
        await self.cell.drain()
        rest = self.cell.rest()
        if give_up:
            self.cell.resume()
            self.home.resume()
        else:
            old, self.cell = self.cell, self.new_cell(rest)
            self.cell.start()
            old.close()
        os.kill(self.guest.pid, signal.SIGCONT)

    def give_terminal(self, to_guest: bool) -> None:
        self.tell(b"f\n" if to_guest else b"b\n")

    def tell(self, command: bytes) -> None:
        """A command of the deputy's leader."""
        os.write(self._tell, command)
        assert self._leader.stderr is not None and self._leader.stderr.readline() == "done\n"

    def type(self, text: bytes) -> None:
        os.write(self.user, text)

    async def see(self, text: bytes) -> None:
        """Wait until ``text`` is on the screen, and take everything up to it away."""
        try:
            await until(lambda: text in self.screen)
        except BaseException:
            print("the screen shows", bytes(self.screen))
            raise
        del self.screen[: self.screen.index(text) + len(text)]

    async def end(self) -> int:
        """Wait for the guest's end and all that it wrote; returns its status."""
        await until(lambda: self.guest.poll() is not None)
        await self.cell.finish()
        await self.home.finished()
        return self.guest.wait()

    async def __aenter__(self) -> Stage:
        return self

    async def __aexit__(self, *_: object) -> None:
        if self.guest.poll() is None:
            self.guest.kill()
        await until(lambda: self.guest.poll() is not None)
        self.cell.close()
        self.home.close()
        os.close(self._tell)
        await until(lambda: self._leader.poll() is not None)
        assert self._leader.stderr is not None
        self._leader.stderr.close()
        if self.user >= 0:
            self.hang_up()
        for fd in (self.home_slave, self.cell_master, self.slave):
            os.close(fd)

    def hang_up(self) -> None:
        asyncio.get_running_loop().remove_reader(self.user)
        os.close(self.user)
        self.user = -1

    def _hung_up(self) -> None:
        self.hangups += 1

    def _read(self) -> None:
        self.screen += os.read(self.user, 65536)
