"""A guest's connection to a service at home, full both ways, through moves that fail at each point and moves that do not."""

from __future__ import annotations

import contextlib
import os
from collections.abc import Iterator

import pytest

from tests.cluster.conftest import LabUnderTest
from tests.faults.conftest import HOME, Faults

SERVICE = """
import os, socket, sys
s = socket.socket(socket.AF_UNIX)
s.bind(sys.argv[1])
s.listen()
os.chmod(sys.argv[1], 0o666)
c, _ = s.accept()
while data := c.recv(1 << 16):
    c.sendall(data)
"""
CLIENT = """
import os, socket, sys, time
s = socket.socket(socket.AF_UNIX)
s.connect(sys.argv[1])
s.setblocking(False)
sent = heard = 0
buffer, answer = b"", b""
log = os.open(sys.argv[2], os.O_WRONLY | os.O_CREAT)
while not os.path.exists(sys.argv[1] + ".end") or heard < sent:
    if sent - heard < 5000 and not buffer and not os.path.exists(sys.argv[1] + ".end"):
        buffer = b"".join(b"%d\\n" % n for n in range(sent, sent + 500))
        sent += 500
    try:
        buffer = buffer[s.send(buffer):] if buffer else buffer
        answer += s.recv(1 << 16) or sys.exit("the connection has ended")
    except BlockingIOError:
        pass
    time.sleep(0.002)
    *lines, answer = answer.split(b"\\n")
    for line in lines:
        if int(line) != heard:
            sys.exit(f"{line} instead of {heard}")
        heard += 1
    os.pwrite(log, b"%12d" % heard, 0)
"""
POINTS = {
    "source": ["after_freeze", "after_dump", "mid_transfer", "before_commit"],
    "destination": ["before_prepare", "before_restore", "at_barrier"],
}


class Client:
    """On n1, with its service."""

    def __init__(self, lab: LabUnderTest, faults: Faults) -> None:
        self.lab, self.faults = lab, faults
        self.name = f"/tmp/stream-{os.getpid()}"
        self.service = lab.spawn(HOME, ["python3", "-S", "-c", SERVICE, self.name])
        lab.wait_for(lambda: lab.path(HOME, self.name).exists(), what="the service listens")
        self.log = lab.path(HOME, f"{self.name}.log")
        self.pid = lab.spawn(HOME, ["python3", "-S", "-c", CLIENT, self.name, f"{self.name}.log"])
        self.goes_on()

    def heard(self) -> int:
        """Numbers that have come back, in order."""
        return int(self.log.read_text() or 0) if self.log.exists() else 0

    def goes_on(self) -> None:
        """More of them come."""
        before = self.heard()
        self.lab.wait_for(lambda: self.heard() > before + 5000, what="the stream goes on")

    def fails(self, node: str, point: str, to: str) -> None:
        """A move that is given up there."""
        self.faults.set(node, point, "fail")
        r = self.lab.run(HOME, ["migrate", str(self.pid), to])
        assert self.faults.hit(node, point) and r.returncode == 4, (point, r.stdout, r.stderr)
        self.faults.clear(node, point)
        self.goes_on()


@pytest.fixture
def client(lab: LabUnderTest, faults: Faults) -> Iterator[Client]:
    c = Client(lab, faults)
    yield c
    for pid in (c.pid, c.service):
        with contextlib.suppress(ProcessLookupError):
            lab.signal(HOME, pid, 9)


@pytest.mark.long
def test_nothing_is_lost_or_doubled(lab: LabUnderTest, client: Client) -> None:
    for source, destination, to in (("n1", "n2", "n2"), ("n2", "n3", "n3"), ("n3", "n1", "home"), ("n1", "n2", "n2")):
        for node, side in ((source, "source"), (destination, "destination")):
            for point in POINTS[side]:
                client.fails(node, point, to)
        lab.run(HOME, ["migrate", str(client.pid), to], check=True)
        client.goes_on()
    lab.path(HOME, f"{client.name}.end").touch()
    lab.wait_for(lambda: not lab.alive(HOME, client.pid), what="all has come back")
    lab.wait_for(lambda: not lab.alive(HOME, client.service), what="the service hears of the end")
