"""An open at home waits for the writes that the guest has seen succeed. If its host is silent for too long, the user is told."""

from __future__ import annotations

import contextlib
import socket
import threading
import time
from collections.abc import Iterator
from pathlib import Path

import pytest

from tests.support.kernel.relayed_host import RelayedGuest, RelayedHome

pytestmark = pytest.mark.thorough

_LOGS_WARNINGS = """
from mig.homefs.coherence.mappings import NullListener
NullListener.warn = lambda self, text, unreliable: print(text, f"{unreliable=}", file=sys.stderr, flush=True)
"""
_TIMEOUT = "from mig import timeouts; timeouts.DROPPED.seconds = {}\n"
_SLOW_DISK = """
import time
from mig.homefs.handles import HandleTable
def write(self, number, data, offset, inner=HandleTable.write):
    time.sleep(2.5)
    return inner(self, number, data, offset)
HandleTable.write = write
"""
_HUNG_DISK = """
import os, time
from mig.homefs.handles import HandleTable
timeouts.LATE_WRITES.seconds = 1
def write(self, number, data, offset, inner=HandleTable.write):
    go = os.path.dirname(os.readlink(f"/proc/self/fd/{self.file(number).fd}")) + "/go"
    while not os.path.exists(go): time.sleep(0.01)
    return inner(self, number, data, offset)
HandleTable.write = write
"""
_LATE = "before its writes had arrived"


class Link:
    """A TCP proxy in front of ``port``. It carries nothing while ``is_up`` is clear, and pauses ``delay_s`` after each 8 KiB."""

    def __init__(self, port: int) -> None:
        self.is_up, self.delay_s = threading.Event(), 0.0
        self.is_up.set()
        self._listener = socket.create_server(("127.0.0.1", 0))
        self.port = self._listener.getsockname()[1]
        self._sockets, self._threads = list[socket.socket](), [threading.Thread(target=self._accept, args=(port,))]
        self._threads[0].start()

    def _accept(self, port: int) -> None:
        with contextlib.suppress(OSError):
            while True:
                ends = self._listener.accept()[0], socket.create_connection(("127.0.0.1", port))
                self._sockets += ends
                for pair in (ends, ends[::-1]):
                    self._threads.append(threading.Thread(target=self._carry, args=pair))
                    self._threads[-1].start()

    def _carry(self, source: socket.socket, sink: socket.socket) -> None:
        with contextlib.suppress(OSError):
            while data := source.recv(8192):
                self.is_up.wait()
                sink.sendall(data)
                time.sleep(self.delay_s)
        with contextlib.suppress(OSError):
            sink.shutdown(socket.SHUT_RDWR)

    def close(self) -> None:
        self._listener.shutdown(socket.SHUT_RDWR)
        for thread in self._threads:
            thread.join()
        for s in (self._listener, *self._sockets):
            s.close()


@contextlib.contextmanager
def linked(scratch: Path, change: str) -> Iterator[tuple[RelayedGuest, Link]]:
    """Yield a guest that has the file ``out`` open, and its host's link to home."""
    with contextlib.ExitStack() as stack:
        home = RelayedHome(scratch, _LOGS_WARNINGS + change, writes_behind=True)
        stack.callback((link := Link(home.port)).close)
        stack.callback(home.end)
        home.port = link.port
        stack.callback((guest := RelayedGuest(home)).end)
        stack.callback(link.is_up.set)
        guest.do("out = os.open('out', os.O_RDWR | os.O_CREAT); os.statvfs('.')")
        yield guest, link


def warnings(guest: RelayedGuest) -> list[str]:
    """Return the warnings of late writes, once all writes have arrived."""
    guest.do("os.fsync(out)")
    return [line for line in guest.home.log.read_text().splitlines() if _LATE in line]


def test_an_open_waits_while_a_slow_link_delivers(relay_build: str, tmp_path: Path) -> None:
    with linked(tmp_path, _TIMEOUT.format(3)) as (guest, link):
        link.delay_s = 0.07
        guest.do("for _ in range(9): os.write(out, b'x' * 100_000)", barrier=False)
        assert len((guest.here / "out").read_bytes()) == 900_000
        assert not warnings(guest)


def test_an_open_waits_for_a_slow_disk(relay_build: str, tmp_path: Path) -> None:
    with linked(tmp_path, _TIMEOUT.format(2) + _SLOW_DISK) as (guest, _):
        guest.do("os.pwrite(out, b'b', 1); os.pwrite(out, b'a', 0)", barrier=False)
        assert (guest.here / "out").read_text() == "ab"
        assert not warnings(guest)


def test_an_open_does_not_wait_for_a_hung_disk_for_ever(relay_build: str, tmp_path: Path) -> None:
    with linked(tmp_path, _TIMEOUT.format(0.2) + _HUNG_DISK) as (guest, _):
        guest.do("os.write(out, b'x')", barrier=False)
        try:
            assert (guest.here / "out").read_text() == ""
        finally:
            (guest.here / "go").touch()
        assert len(warnings(guest)) == 1


def test_a_cut_link_causes_a_warning_only_for_the_file_that_lacked_data(relay_build: str, tmp_path: Path) -> None:
    with linked(tmp_path, _TIMEOUT.format(0.5)) as (guest, link):
        guest.do("idle = os.open('idle', os.O_WRONLY | os.O_CREAT); os.write(idle, b'all'); os.statvfs('.')")
        link.is_up.clear()
        guest.do("os.pwrite(out, b'b', 1); os.pwrite(out, b'a', 0)", barrier=False)
        assert [(guest.here / name).read_text() for name in ("out", "idle")] == ["", "all"]
        link.is_up.set()
        (warning,) = warnings(guest)
        assert f"{guest.home.here}/out {_LATE}" in warning and "unreliable=False" in warning


def test_a_late_write_over_that_of_a_program_at_home_is_an_error(relay_build: str, tmp_path: Path) -> None:
    with linked(tmp_path, _TIMEOUT.format(0.5)) as (guest, link):
        link.is_up.clear()
        guest.do("os.write(out, b'old')", barrier=False)
        (guest.here / "out").write_text("new")
        link.is_up.set()
        (warning,) = warnings(guest)
        assert "unreliable=True" in warning


def test_late_dirty_pages_cause_a_warning_although_the_file_is_unmapped_by_then(relay_build: str, tmp_path: Path) -> None:
    with linked(tmp_path, _TIMEOUT.format(0.5)) as (guest, link):
        guest.do("os.write(out, b'old'); m = mmap.mmap(out, 3); m[:] = b'new'")
        link.is_up.clear()
        assert (guest.here / "out").read_text() == "old"
        link.is_up.set()
        assert len(warnings(guest)) == 1
