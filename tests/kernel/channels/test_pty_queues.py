"""What lies in a pseudo-terminal is found as soon as it was written, though the kernel takes it to its reader a moment later."""

from __future__ import annotations

import contextlib
import itertools
import os
import random
import select
import termios
import time

import pytest

from mig.channels import pty_queues
from mig.channels.tty_modes import EXTPROC, all_unread, get_modes, set_modes
from mig.kernel.fullio import write_all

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


@contextlib.contextmanager
def silent_pty(more=0):
    master, slave = os.openpty()
    modes = termios.tcgetattr(slave)
    modes[3] = modes[3] & ~termios.ECHO | more
    termios.tcsetattr(slave, termios.TCSANOW, modes)
    os.set_blocking(slave, False)
    try:
        yield master, slave
    finally:
        os.close(master)
        os.close(slave)


def reads(slave):
    found = []
    with contextlib.suppress(BlockingIOError):
        while True:
            found.append(os.read(slave, 1 << 16))
    return found


@pytest.mark.parametrize("seed", range(30))
def test_a_program_reads_what_it_would_have_read(seed):
    """NULs, EOFs and literal line ends, in an input queue that is nearly empty, half full or overfull."""
    chance = random.Random(seed)
    keys = [b"\0", b"\x04", b"\r", b"\n", b"\x16\x04", b"\x16\n-", b"x\x7f", b"x", b"word " * 5]
    typed = b"".join(chance.choices(keys, k=(20, 900, 2000)[seed % 3]))
    with silent_pty() as (master, slave), silent_pty() as (twin_master, twin):
        write_all(master, typed)
        write_all(twin_master, typed)
        pty_queues.put_back(master, *pty_queues.take(master))
        for fd in (master, twin_master):
            os.write(fd, b"\n")
        assert reads(slave) == reads(twin)


def test_input_that_the_kernel_has_yet_to_process_is_translated():
    for _ in range(20):
        with silent_pty() as (master, slave):
            os.write(master, b"a line\n" * 400)
            while all_unread(slave) < 2800:
                time.sleep(0.001)
            os.write(master, b"late\r")
            assert pty_queues.take(master)[0].endswith(b"a line\nlate\n")


def test_input_that_a_preempted_worker_delivers_late_is_translated(monkeypatch):
    """A write stands for the worker: it comes once the queue has looked unchanged five times, or else after the change of modes."""
    looks, literal, late = itertools.count(1), pty_queues._literal, [b"latX\x7fe\r\x04"]

    def look(fd):
        if next(looks) == 5 and late:
            os.write(master, late.pop())
        return all_unread(fd)

    def switch(modes):
        if late:
            termios.tcsetattr(slave, termios.TCSANOW, literal(modes))
            os.write(master, late.pop())
        return literal(modes)

    with silent_pty() as (master, slave):
        os.write(master, b"a line\n" * 400)
        while all_unread(slave) < 2800:
            time.sleep(0.001)
        monkeypatch.setattr(pty_queues, "all_unread", look)
        monkeypatch.setattr(pty_queues, "_literal", switch)
        pty_queues.put_back(master, *pty_queues.take(master))
        assert reads(slave)[400:] == [b"late\n", b""]


def test_a_terminal_whose_master_edits_the_lines_gets_no_end_of_file():
    with silent_pty(EXTPROC) as (master, slave):
        os.write(master, b"no newline")
        pty_queues.put_back(master, *pty_queues.take(master))
        assert reads(slave) == [b"no newline"]
