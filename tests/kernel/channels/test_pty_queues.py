"""What lies in a pseudo-terminal is found as soon as it was written, though the kernel takes it to its reader a moment later."""

from __future__ import annotations

import contextlib
import os
import select
import termios
import time

import pytest

from mig.channels import pty_queues
from mig.channels.tty_modes import all_unread, get_modes, set_modes

ROUNDS = 500
"""In a third of them a look at the queue alone comes too early."""


def test_all_that_was_written_is_unread() -> None:
    master, slave = os.openpty()
    set_modes(master, get_modes(master), extproc=True)
    for n in range(ROUNDS):
        line = b"line %d\n" % n
        os.write(master, line)
        assert all_unread(slave) == len(line)
        assert os.read(slave, 100) == line
    assert not all_unread(slave)
    os.close(master)
    os.close(slave)


@pytest.mark.parametrize("by_lines", [True, False], ids=["lines", "raw"])
def test_all_that_was_written_is_taken(by_lines: bool) -> None:
    master, slave = os.openpty()
    modes = termios.tcgetattr(slave)
    modes[3] &= ~(termios.ECHO if by_lines else termios.ECHO | termios.ICANON)
    termios.tcsetattr(slave, termios.TCSANOW, modes)
    for n in range(ROUNDS):
        line = b"line %d\n" % n
        os.write(master, line)
        assert pty_queues.take(master) == (line, b"")
    os.close(master)
    os.close(slave)


def fill(fd, text, size):
    """Write until the terminal is full, also after the kernel's worker has made room."""
    os.set_blocking(fd, False)
    at = 0
    for _ in range(5):
        with contextlib.suppress(BlockingIOError):
            while True:
                at += os.write(fd, text[at : at + size])
        time.sleep(0.005)


@pytest.mark.parametrize("size", [7, 100, 2048, 60000])
@pytest.mark.parametrize("by_lines", [True, False], ids=["lines", "raw"])
def test_full_queues_are_put_back(by_lines, size):
    master, slave = os.openpty()
    modes = termios.tcgetattr(slave)
    modes[1] = 0
    modes[3] &= ~(termios.ECHO if by_lines else termios.ECHO | termios.ICANON)
    termios.tcsetattr(slave, termios.TCSANOW, modes)
    text = b"".join(b"line %d\n" % n for n in range(9999))
    fill(master, text, size)
    fill(slave, text, size)
    to_slave, to_master = unread = pty_queues.take(master)
    assert min(map(len, unread)) > 8192 and text.startswith(to_slave) and text.startswith(to_master)
    pty_queues.put_back(master, *unread)
    assert pty_queues.take(master) == unread
    os.close(master)
    os.close(slave)


def test_waiting_input_is_processed_and_echoed_once():
    master, slave = os.openpty()
    typed = b"".join(b"linX\x7fe %d\r" % n for n in range(600))
    os.write(master, b"no newline\x04" + typed + b"\x04")
    while all_unread(slave) < 4080:
        time.sleep(0.001)
    pty_queues.put_back(master, *pty_queues.take(master))
    lines = [b"no newline", *(b"line %d\n" % n for n in range(600)), b""]
    assert [os.read(slave, 99) for _ in lines] == lines
    echo, expected = b"", b"no newline" + b"".join(b"linX\b \be %d\r\n" % n for n in range(600))
    while len(echo) < len(expected) and select.select([master], [], [], 60)[0]:
        echo += os.read(master, 1 << 16)
    assert echo == expected
    os.close(master)
    os.close(slave)
