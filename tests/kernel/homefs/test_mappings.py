"""Memory that a guest has mapped from a file which home shares.  The test is the home agent, and can have the guest stand still."""

from __future__ import annotations

import os
import signal
import threading
import time
from collections.abc import Iterator
from pathlib import Path

import pytest

from mig import wire
from tests.support.kernel.homefs_host import Home, Host, Snippet, host
from tests.support.waiting import PATIENCE, until

__all__ = ["host"]

MAPS = 'f = open("file", "r+b"); m = mmap.mmap(f.fileno(), 8192)'


class Agent:
    """Answers what the file server asks: ``comes`` says whether the guest has the file mapped."""

    def __init__(self, home: Home) -> None:
        self.home, self.comes, self.silent, self.asked = home, False, False, list[wire.Map]()
        self.told: list[wire.Map] = []
        """What needs no answer."""
        self.guest: Snippet | None = None
        self._new = threading.Condition()
        threading.Thread(target=self._run, daemon=True).start()

    def _run(self) -> None:
        try:
            while True:
                m = wire.recv(self.home.questions)
                if "id" not in m:
                    self.told.append(m)
                    continue
                if self.comes and self.guest is not None:
                    os.kill(self.guest.pid, signal.SIGSTOP)
                if not self.silent:
                    wire.send(self.home.questions, id=m["id"], comes=self.comes)
                with self._new:
                    self.asked.append(m)
                    self._new.notify()
        except (EOFError, OSError):
            pass

    def question(self) -> wire.Map:
        """The first one."""
        with self._new:
            assert self._new.wait_for(lambda: self.asked, PATIENCE)
            return self.asked[0]


@pytest.fixture
def home() -> Iterator[Home]:
    h = Home(asks=True)
    try:
        yield h
    finally:
        h.end()


@pytest.fixture
def agent(home: Home) -> Iterator[Agent]:
    home.run('open("file", "wb").write(bytes(8192))')
    yield Agent(home)


def mapping(host: Host) -> Snippet:
    """A guest that has read and written its mapping, and does so again each time it is told to."""
    guest = host.start(f"""
        {MAPS}
        for line in sys.stdin:
            m[100] += 1; say(m[100])
            if line == "end\\n": break
    """)
    guest.go_on()
    assert guest.line() == "1"
    return guest


def test_who_maps_what_home_writes_is_asked_for_and_sees_nothing_of_it(home: Home, host: Host, agent: Agent) -> None:
    guest = agent.guest = mapping(host)
    agent.comes = True
    other = home.start(f'{MAPS}; m[200] = 7; say(m[100]); sys.stdin.readline(); m[100] = 41; say("written"); sys.stdin.readline()')
    assert other.line() == "1", "home sees what the guest had written"
    guest.go_on()
    m = agent.question()
    assert (m["path"], m["pid"], m["file"][1]) == (home.here + "/file", other.pid, os.stat(home.here + "/file").st_ino)
    other.go_on()
    assert other.line() == "written"
    assert home.ask("let go", file=m["file"]) == {"op": "let go", "done": True}
    assert home.run('b = open("file", "rb").read(); print(b[100], b[200])') == "41 7", "the page that it was about to write is not written"
    agent.comes = False
    other.end()
    os.kill(guest.pid, signal.SIGCONT)
    assert guest.line() == "42", "it touches the page again"
    assert guest.stdin is not None
    guest.stdin.write("end\n")
    guest.end()


def test_a_file_that_nobody_shares_is_never_asked_about(home: Home, host: Host, agent: Agent) -> None:
    guest = mapping(host)
    for reader in range(3):
        assert home.run('print(open("file", "rb").read()[100])') == str(reader + 1)
        guest.go_on()
        assert guest.line() == str(reader + 2)
    guest.end()
    assert not agent.asked


def test_read_before_it_is_mapped(home: Home, host: Host, agent: Agent) -> None:
    """What read(2) left in the host's memory is the mapping's as well."""
    other = home.start(f'{MAPS}; say("open"); sys.stdin.readline()')
    assert other.line() == "open"
    guest = host.start(f'{MAPS}; f.read(100); m[5]; say("read"); sys.stdin.readline()')
    assert guest.line() == "read"
    assert agent.question()["pid"] == other.pid
    guest.end()
    other.end()


def test_a_home_that_ends_before_it_has_answered(home: Home, host: Host, agent: Agent) -> None:
    """The host's kernel waits for the answer to drop the page: neither the guest nor the host may hang."""
    guest = host.start(f'{MAPS}; say("mapped"); sys.stdin.readline(); m[100] += 1')
    assert guest.line() == "mapped"
    other = home.start(f'{MAPS}; say("open"); sys.stdin.readline()')
    assert other.line() == "open"
    agent.silent = True
    guest.go_on()
    agent.question()
    third = home.start(f"{MAPS}; sys.stdin.readline()")
    while third.poll() is None and "fanotify" not in Path(f"/proc/{third.pid}/wchan").read_text():
        time.sleep(0.01)
    home.proc.kill()
    home.proc.wait()
    assert guest.wait() == -signal.SIGBUS
    for s in (other, third):
        s.end()
    guest.communicate()


def test_a_mapping_through_a_descriptor_that_appends(home: Home, host: Host, agent: Agent) -> None:
    host.run("""
        f = os.open("file", os.O_RDWR | os.O_APPEND)
        m = mmap.mmap(f, 8192); m[5000] = 9; m.flush()
    """)
    assert home.run('b = open("file", "rb").read(); print(len(b), b[5000])') == "8192 9"


@pytest.mark.parametrize("before", [False, True], ids=["opened later", "opened before"])
def test_a_reader_that_stays_shares_the_memory(home: Home, host: Host, agent: Agent, before: bool) -> None:
    """Its next read(2) would miss what the guest writes into the mapping."""
    guest = None if before else mapping(host)
    reader = home.start('f = open("file", "rb"); say("open"); sys.stdin.readline()')
    assert reader.line() == "open"
    if guest is None:
        guest = mapping(host)
    else:
        guest.go_on()
    assert agent.question()["pid"] == reader.pid
    guest.end()
    reader.end()


@pytest.mark.parametrize("call", ["m.flush()", "os.fsync(f)", "os.close(f)"])
def test_a_full_disk_fails_the_write_back(home: Home, host: Host, agent: Agent, call: str) -> None:
    """The disk fills in the middle of the last WRITE, of which write(2) tells only by its count."""
    home.run('open("small/other", "wb").write(bytes((1 << 20) - 8192))')
    host.run(f"""
        f = os.open("small/file", os.O_RDWR | os.O_CREAT); os.ftruncate(f, 16384)
        m = mmap.mmap(f, 16384); m[:] = b"x" * 16384
        assert fails(lambda: {call}) == "ENOSPC"
    """)
    (told,) = until(lambda: agent.told, "the agent is told")
    assert told["why"].endswith("/small/file could not be stored: No space left on device")


def test_a_dirty_mapped_page_is_no_hole(host: Host) -> None:
    host.run("""
        fd = os.open("sparse", os.O_RDWR | os.O_CREAT); os.ftruncate(fd, 8 << 20); m = mmap.mmap(fd, 0)
        os.setgid(1000); os.setuid(1000)
        assert fails(os.lseek, fd, 0, os.SEEK_DATA) == "ENXIO"
        for at in (6 << 20, 1 << 20):
            m[at] = 1
            assert os.lseek(fd, 0, os.SEEK_DATA) <= at < os.lseek(fd, at, os.SEEK_HOLE)
    """)
