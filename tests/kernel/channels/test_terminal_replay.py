"""A guest whose host has died begins again from a mark, which is its start here: its user sees and types everything once."""

from __future__ import annotations

import fcntl
import struct
import sys
import termios

import pytest

from tests.support.kernel.channels_lab import in_loop, until
from tests.support.kernel.terminal_lab import Stage

DIALOG = """
import getpass, sys
print('hello')
name = input('name? ')
secret = getpass.getpass('password? ')
print('ready,', name)
for line in sys.stdin:
    print('<' + line.strip() + '>', flush=True)
print('all of', secret)
"""
TALK = ((b"name? ", b"me\n"), (b"password? ", b"xyzzy\n"), (b"ready, me\r\n", b"one\n"), (b"<one>\r\n", b"two\n"), (b"<two>\r\n", b"\x04"))


@pytest.mark.parametrize("dies", range(len(TALK) + 1))
@in_loop
async def test_a_dialog_goes_on_where_it_was(dies: int) -> None:
    async with Stage(sys.executable, "-c", DIALOG, marked=True) as stage:
        shown = b""

        async def see(text: bytes) -> None:
            nonlocal shown
            await until(lambda: text in stage.screen)
            at = stage.screen.index(text) + len(text)
            shown += stage.screen[:at]
            del stage.screen[:at]

        for i, (question, answer) in enumerate(TALK):
            await see(question)
            if i == dies:  # typed while there is no guest
                await stage.lose_host()
                stage.type(answer)
                stage.go_on()
            else:
                stage.type(answer)
        if dies == len(TALK):
            await stage.lose_host()
            stage.go_on()
        assert await stage.end() == 0
        await see(b"all of xyzzy\r\n")
        assert not stage.screen and not stage.told
        assert shown == (
            b"hello\r\nname? me\r\npassword? \r\nready, me\r\none\r\n<one>\r\ntwo\r\n<two>\r\nall of xyzzy\r\n"
        )  # fmt: skip
        assert termios.tcgetattr(stage.home_slave)[3] & termios.ECHO


@in_loop
async def test_an_editor_keeps_the_terminal_raw_and_gives_it_back() -> None:
    program = """
import os, sys, termios, tty
old = termios.tcgetattr(0)
os.write(1, b'cooked\\n')
os.read(0, 100)
tty.setraw(0)
os.write(1, b'raw')
while (c := os.read(0, 1)) != b'q':
    os.write(1, b'<%02x>' % ord(c))
termios.tcsetattr(0, termios.TCSADRAIN, old)
os.write(1, b'back\\n')
"""
    async with Stage(sys.executable, "-S", "-c", program, marked=True) as stage:
        await stage.see(b"cooked\r\n")
        stage.type(b"go\n")
        await stage.see(b"raw")
        stage.type(b"ab")
        await stage.see(b"<61><62>")
        await stage.move()
        for _ in range(2):
            await stage.lose_host()
            stage.type(b"c")
            assert not _lflag(stage) & termios.ECHO
            stage.go_on()
            await stage.see(b"<63>")
            assert not _lflag(stage) & termios.ECHO
        stage.type(b"q")
        await stage.see(b"back\r\n")
        assert await stage.end() == 0
        assert _lflag(stage) & termios.ECHO and not stage.screen and not stage.told


@in_loop
async def test_the_window_has_its_old_size_until_the_guest_is_where_it_was() -> None:
    program = """
import os, signal
signal.pthread_sigmask(signal.SIG_BLOCK, [signal.SIGWINCH])
while True:
    print(*os.get_terminal_size(), flush=True)
    signal.sigwait([signal.SIGWINCH])
"""

    def resize(stage: Stage, lines: int, columns: int) -> None:
        fcntl.ioctl(stage.user, termios.TIOCSWINSZ, struct.pack("4H", lines, columns, 0, 0))
        stage.home.winsize_changed()

    async with Stage(sys.executable, "-S", "-c", program, marked=True) as stage:
        await stage.see(b"0 0\r\n")
        resize(stage, 33, 99)
        await stage.see(b"99 33\r\n")
        resize(stage, 34, 100)
        await stage.see(b"100 34\r\n")
        await stage.lose_host()
        resize(stage, 50, 120)
        stage.go_on()
        await stage.see(b"120 50\r\n")
        assert not stage.screen and not stage.told


@in_loop
async def test_a_guest_that_does_something_else_is_told_and_goes_on() -> None:
    program = "import os\nprint('at', os.getpid(), 'x' * 30, flush=True)\ninput()\nprint('bye')"
    async with Stage(sys.executable, "-S", "-c", program, marked=True) as stage:
        await stage.see(b"x\r\n")
        await stage.lose_host()
        stage.go_on()
        stage.type(b"\n")
        await stage.see(b"bye\r\n")
        assert await stage.end() == 0
        ((at, text),) = stage.told
        assert at in range(3, 12) and text == "it writes something else"


@in_loop
async def test_who_has_the_terminal_is_told_to_the_new_cell() -> None:
    async with Stage("cat", marked=True) as stage:
        stage.give_terminal(False)
        await until(lambda: stage.foreground == [True, False])
        await stage.lose_host()
        stage.go_on()
        await until(lambda: stage.foreground == [True, False, False])


def _lflag(stage: Stage) -> int:
    return int(termios.tcgetattr(stage.home_slave)[3])
