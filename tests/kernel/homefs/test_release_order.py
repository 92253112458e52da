"""close(2) returns before its RELEASE is answered. A later lock request must not find the lock that this releases."""

from __future__ import annotations

import contextlib
import fcntl
import os
import signal
import socket
import struct
from collections.abc import Iterator
from pathlib import Path

import pytest

from mig.kernel import libc, procfs
from tests.support.kernel.relayed_host import RelayedGuest, RelayedHome
from tests.support.waiting import PATIENCE, until

_LATE_RELEASE = """
import functools, threading
from mig.homefs.locks.table import CLOSING_S
from mig.homefs.operations import Deferred, Operations
def release(self, r):
    close = functools.partial(self._release, r.node, protocol.RELEASE_IN.unpack_from(r.body)[0])
    return Deferred(lambda answer: threading.Timer(3 * CLOSING_S, answer).start(), lambda: close() or b"")
Operations.release = release
"""
_OFD, _FLOCK = "fcntl.fcntl(fd, fcntl.F_OFD_SETLK, lock)", "fcntl.flock(fd, fcntl.LOCK_EX | fcntl.LOCK_NB)"
_QUERY = "assert fcntl.fcntl(fd, fcntl.F_GETLK, lock)[0] == fcntl.F_UNLCK"


@pytest.mark.parametrize("relay_build", ["installed", pytest.param("sanitized", marks=pytest.mark.thorough)], indirect=True)
def test_a_lock_is_free_however_late_home_closes_its_file(relay_build: str, tmp_path: Path) -> None:
    with RelayedGuest.served(tmp_path, _LATE_RELEASE) as guest:
        guest.do("lock = struct.pack('hhqqi4x', fcntl.F_WRLCK, 0, 0, 0, 0)")
        for name, (take, probe) in enumerate([(_OFD, _OFD), (_FLOCK, _FLOCK), (_OFD, _QUERY)]):
            guest.do(f"fd, other = [os.open('{name}', os.O_RDWR | os.O_CREAT) for _ in 'ab']; {take}; os.close(fd); fd = other; {probe}")


_LATE_UNLOCK = (
    """
from mig.homefs.operations import Operations
prompt = Operations.release
"""
    + _LATE_RELEASE
    + """
def release_late(self, r):
    if not self.nodes.by_id[r.node].name.startswith(b"late"): return prompt(self, r)
    if not r.cache & protocol.IS_ANSWERED: return release(self, r)
    threading.Event().wait(3 * CLOSING_S)
    return prompt(self, r)
Operations.release = release_late
"""
)
_OUTPUT = """
import asyncio, os, signal, socket, threading
from mig.cell.agent_link import AgentLink, Exit
from mig.trust import links
listener = socket.create_server(("127.0.0.1", 0))
(far := threading.Thread(target=lambda: os.dup2(links.answer(listener.accept()[0])[0].detach(), 101))).start()
os.dup2(links.dial(1, *listener.getsockname(), lasting=True).detach(), 100)
far.join()
(far := threading.Thread(target=lambda: os.dup2(links.answer(listener.accept()[0])[0].detach(), 102))).start()
keeper = AgentLink(links.dial(1, *listener.getsockname(), lasting=True))
far.join()
async def report_exit():
    await keeper.tell(Exit(status=0, positions={}))
signal.signal(signal.SIGUSR1, lambda *_: asyncio.run(report_exit()))
"""
"""Code for the host, whose descriptor 100 then leads through its relay to 101. At SIGUSR1 it reports an exit to 102, as a keeper does."""


class TellingGuest(RelayedGuest):
    """A guest with an output, whose home is slow to close the files named ``late*``."""

    def __init__(self, home: RelayedHome) -> None:
        home.trust += _OUTPUT
        super().__init__(home)
        self.output, self.reader = (socket.socket(fileno=libc.pidfd_getfd(self.host.pid, fd)) for fd in (100, 101))
        self.reader.settimeout(PATIENCE)
        self.do("lock = struct.pack('hhqqi4x', fcntl.F_WRLCK, 0, 0, 0, 0)")

    def end(self) -> None:
        self.output.close()
        self.reader.close()
        super().end()

    @contextlib.contextmanager
    def shared(self, name: str) -> Iterator[int]:
        """Create a file, and yield a descriptor of it at home."""
        with open(self.here / name, "w") as file:
            os.fchown(file.fileno(), 1000, 1000)
            yield file.fileno()


@pytest.fixture(params=[False, True], ids=["through", "behind"])
def guest(request: pytest.FixtureRequest, relay_build: str, tmp_path: Path) -> Iterator[TellingGuest]:
    with TellingGuest.served(tmp_path, _LATE_UNLOCK, writes_behind=request.param) as made:
        yield made


def lock_at_once(fd: int) -> None:
    fcntl.flock(fd, fcntl.LOCK_EX | fcntl.LOCK_NB)
    fcntl.fcntl(fd, fcntl.F_OFD_SETLK, struct.pack("hhqqi4x", fcntl.F_WRLCK, 0, 0, 0, 0))


@pytest.mark.thorough
def test_output_follows_the_release(guest: TellingGuest) -> None:
    for take in (_FLOCK, _OFD):
        with guest.shared("late") as fd:
            guest.do(f"fd = os.open('late', os.O_RDWR); {take}; os.close(fd)")
            guest.output.sendall(b"x")
            assert guest.reader.recv(1) == b"x"
            lock_at_once(fd)


@pytest.mark.thorough
@pytest.mark.parametrize("relay_build", ["sanitized"], indirect=True)
def test_changes_and_other_locks_follow_the_release(guest: TellingGuest) -> None:
    for tell in ("os.mkdir('done')", "os.write(flag, b'x')", "os.close(flag)"):
        with guest.shared("late") as fd, guest.shared("flag.h") as flag:  # closing a header that is only read needs no FLUSH
            guest.do(f"fd = flag = os.open('flag.h', os.O_RDONLY); {_FLOCK}" if "close" in tell else "flag = os.open('flag.h', os.O_RDWR)")
            guest.do(f"fd = os.open('late', os.O_RDWR); {_FLOCK}; os.close(fd); {tell}")
            fcntl.flock(flag, fcntl.LOCK_EX)
            lock_at_once(fd)


@pytest.mark.thorough
def test_output_follows_a_release_that_the_relay_has_not_read(guest: TellingGuest) -> None:
    (relay,) = procfs.children(guest.host.pid)
    with guest.shared("late.h") as fd:
        guest.do(f"fd = os.open('late.h', os.O_RDONLY); {_FLOCK}")
        os.kill(relay, signal.SIGSTOP)
        try:
            until(lambda: procfs.state(relay) == "T")
            guest.output.sendall(b"a")  # so epoll reports the output first
            guest.do("os.close(fd)", barrier=False)
            guest.output.sendall(b"b")
        finally:
            os.kill(relay, signal.SIGCONT)
        assert guest.reader.recv(2) == b"ab"
        lock_at_once(fd)


@pytest.mark.thorough
def test_the_exit_follows_the_release(guest: TellingGuest) -> None:
    with guest.shared("late") as fd, socket.socket(fileno=libc.pidfd_getfd(guest.host.pid, 102)) as agent:
        agent.settimeout(PATIENCE)
        guest.do(f"fd = os.open('late', os.O_RDWR); {_FLOCK}; os.close(fd)")
        os.kill(guest.host.pid, signal.SIGUSR1)
        assert agent.recv(1)
        lock_at_once(fd)
