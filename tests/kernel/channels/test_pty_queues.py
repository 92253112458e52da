"""What lies in a pseudo-terminal is found as soon as it was written, though the kernel takes it to its reader a moment later."""

from __future__ import annotations

import os
import termios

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
