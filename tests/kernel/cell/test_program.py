"""``mig-cell`` steers a cell's PID cursor. A file takes the place of ``ns_last_pid``, so that the test decides where the cursor is."""

from __future__ import annotations

import os
import signal
import socket
import subprocess
from collections.abc import Iterator

import pytest

from mig import paths, wire
from mig.cell.namespaces.program import Duties
from mig.kernel import portable
from mig.kernel.fullio import pwrite_all
from mig.messages.children import Cursor, Pids


class Init:
    """The program with the range 1000 to 1999."""

    def __init__(self) -> None:
        self.link, theirs = socket.socketpair(socket.AF_UNIX, socket.SOCK_SEQPACKET)
        self.link.settimeout(60)
        self.file = portable.memfd_create("cursor")
        pwrite_all(self.file, b"1000\n", 0)
        with theirs:
            duties = Duties(control=-1, pids=theirs.fileno(), cursor=self.file, first=1000, last=1999)
            command = [paths.libexec() / paths.CELL, paths.CELL, *map(str, duties)]
            self.process = subprocess.Popen(command, pass_fds=[theirs.fileno(), self.file])
        assert self.report() == Cursor(first=1000, highest=1000)

    def report(self) -> Cursor:
        return Cursor.from_map(wire.unpack(self.link.recv(4096)))

    def advance(self, cursor: int) -> Cursor:
        self.process.send_signal(signal.SIGSTOP)  # a read of a file may see half of a write
        os.waitpid(self.process.pid, os.WUNTRACED)
        pwrite_all(self.file, b"%d\n" % cursor, 0)
        self.process.send_signal(signal.SIGCONT)
        return self.report()

    @property
    def cursor(self) -> int:
        return int(os.pread(self.file, 16, 0).split()[0])


@pytest.fixture
def init() -> Iterator[Init]:
    made = Init()
    yield made
    made.process.kill()
    made.process.wait()
    made.link.close()
    os.close(made.file)


def test_a_cell_renews_early_and_rewinds_before_its_range_ends(init: Init) -> None:
    for cursor, renew in ((1200, False), (1300, False), (1450, True), (1550, True), (1650, True), (1720, True)):
        assert init.advance(cursor) == Cursor(first=1000, highest=cursor, renew=renew)
        assert init.cursor == cursor
    assert init.advance(1760) == Cursor(first=1000, highest=1760, renew=True)
    assert init.cursor == 999


def test_a_burst_of_forks_is_rewound_sooner(init: Init) -> None:
    assert init.advance(1300) == Cursor(first=1000, highest=1300, renew=True)
    assert init.cursor == 999


@pytest.mark.parametrize(("cursor", "highest"), [(2000, 1999), (300, 1000)])
def test_pids_outside_the_range_are_reported_once(init: Init, cursor: int, highest: int) -> None:
    assert init.advance(cursor) == Cursor(first=1000, highest=highest, renew=True, overrun=True)
    assert init.cursor == 999
    assert init.report() == Cursor(first=1000, highest=highest, renew=True)


@pytest.mark.parametrize("first", [100, 200, 3000, 4_000_000])
def test_a_new_range_is_used_at_once(init: Init, first: int) -> None:
    """msgpack encodes each of these numbers in another way."""
    init.link.sendall(wire.dumps(Pids(first=first, last=first + 999).to_map()))
    assert init.report() == Cursor(first=first, highest=first)
    assert init.cursor == first - 1
