"""Descriptors in the queue of a unix socket, which the inspection of a process does not see."""

from __future__ import annotations

import pytest

from tests.cluster.conftest import LabUnderTest
from tests.faults.conftest import HOME
from tests.support.lab.helpers import servant

pytestmark = pytest.mark.thorough

PIPE = "fd, w = os.pipe()", "a pipe", "os.write(w, b'x'), os.read(fd, 9)", (1, b"x")
DIRECTORY = "fd = os.open('/etc', os.O_RDONLY)", "/etc", "'passwd' in os.listdir(fd)", True
SEMAPHORE = "fd = os.eventfd(5, os.EFD_SEMAPHORE)", "a descriptor", "count", 1


@pytest.mark.parametrize(
    ("source", "case"), [(HOME, PIPE), ("n3", DIRECTORY), (HOME, SEMAPHORE)], ids=["pipe", "directory on a host", "semaphore"]
)
def test_a_move_fails_until_it_is_received(lab: LabUnderTest, source: str, case: tuple[str, str, str, object]) -> None:
    create, what, use, result = case
    with servant(lab) as s:
        if source != HOME:
            s.move(source)
        s.do(f"import socket; a, b = socket.socketpair(); {create}; a.send(bytes(5000)); socket.send_fds(a, [b'x'], [fd]); os.close(fd)")
        moved = lab.run(HOME, ["migrate", str(s.pid), "n2"])
        assert moved.returncode == 4 and f"it has sent {what} through a unix socket" in moved.stderr, moved
        assert f"descriptor {s.ask('b.fileno()')} of process {s.pid} has not received it" in moved.stderr, moved
        s.do("b.recv(5000, socket.MSG_WAITALL); (fd,) = socket.recv_fds(b, 1, 1)[1]")
        if case is SEMAPHORE:  # an open one cannot move either
            s.do("count = os.eventfd_read(fd); os.close(fd)")
        s.move("n2")
        assert s.ask(use) == result
        assert s.end() == 0


WORKER = """
import socket
(r, w), (a, b), (ready, done) = os.pipe(), socket.socketpair(), os.pipe()
if not (worker := os.fork()):
    os.write(memory := os.memfd_create("result"), b"result")
    socket.send_fds(a, [b"x"], [memory]), os.write(done, b"."), os.read(r, 1), os._exit(0)
a.close(), b.setblocking(False), os.read(ready, 1)
"""


def test_what_a_worker_has_sent_to_its_parent_arrives(lab: LabUnderTest) -> None:
    with servant(lab) as s:
        s.do(WORKER)
        moved = lab.run(HOME, ["migrate", str(s.pid), "n2"])
        assert s.ask("os.pread(socket.recv_fds(b, 1, 1)[1][0], 9, 0)") == b"result"
        assert moved.returncode == 4 and "between its processes" in moved.stderr, moved
        s.move("n2")
        s.do("os.write(w, b'.'), os.waitpid(worker, 0)")
