"""The datagrams that pile up around a move all arrive, although they exceed the guest's receive buffer."""

from __future__ import annotations

from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor

import pytest

from mig.errors import MigError
from tests.cluster.conftest import LabUnderTest
from tests.faults.conftest import HOME, Faults
from tests.support.lab.helpers import Servant, migrate, servant

pytestmark = pytest.mark.thorough

COUNT = 2000
"""About ten times what a receive buffer holds."""
UDP = f"""
s = socket.socket(socket.AF_INET, socket.SOCK_DGRAM)
s.setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, 100_000)
def size():
    return s.getsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF)
def send(port, count={COUNT}):
    for n in range(count):
        s.sendto(b'%100d' % n, ('127.0.0.1', port))
def receive(count={COUNT}):
    numbers = set()
    while len(numbers) < count and select.select([s], [], [], 10)[0]:
        numbers.add(s.recv(100))
    return len(numbers)
"""


@pytest.fixture
def guest(lab: LabUnderTest) -> Iterator[Servant]:
    with servant(lab, 1000) as s:
        s.do(UDP + "s.bind(('', 7720))")
        yield s


@pytest.fixture
def peer(lab: LabUnderTest) -> Iterator[Servant]:
    with servant(lab, 1000) as s:
        s.do(UDP)
        yield s


def move_while_peer_sends(lab: LabUnderTest, faults: Faults, guest: Servant, peer: Servant, source: str, to: str) -> None:
    with ThreadPoolExecutor(1) as other:
        faults.set(source, "after_freeze", "hang")
        move = other.submit(migrate, lab, guest.pid, to)
        faults.wait(source, "after_freeze")
        peer.do("send(7720)")
        faults.clear(source, "after_freeze")
        move.result()


def ends_as_it_began(lab: LabUnderTest, guest: Servant) -> None:
    lab.wait_for(lambda: guest.ask("size()") == 200_000, "the buffer has its own size again")
    assert guest.end() == 0 and guest.last_words() == ""


def test_they_arrive_after_each_kind_of_move(lab: LabUnderTest, faults: Faults, guest: Servant, peer: Servant) -> None:
    for source, to in ((HOME, "n2"), ("n2", "n3"), ("n3", "home")):
        move_while_peer_sends(lab, faults, guest, peer, source, to)
        assert guest.ask("receive()") == COUNT, to
    ends_as_it_began(lab, guest)


def test_an_unread_backlog_moves_on_and_leaves_room(lab: LabUnderTest, faults: Faults, guest: Servant, peer: Servant) -> None:
    move_while_peer_sends(lab, faults, guest, peer, HOME, "n2")
    guest.move("n3")
    lab.wait_for(lambda: guest.ask("size()") < 8 << 20, "the buffer has shrunk to the backlog")
    peer.do("s.sendto(b'one more', ('127.0.0.1', 7720))")
    assert guest.ask(f"receive({COUNT + 1})") == COUNT + 1
    ends_as_it_began(lab, guest)


@pytest.mark.parametrize("source", [HOME, "n2"])
def test_they_arrive_after_a_move_that_fails(lab: LabUnderTest, faults: Faults, guest: Servant, peer: Servant, source: str) -> None:
    if source != HOME:
        guest.move(source)
    with ThreadPoolExecutor(1) as other:
        faults.set(source, "after_freeze", "hang")
        faults.set(source, "after_dump", "fail")
        lab.admit_as_real(True)
        move = other.submit(lab.ask, HOME, "migrate", wait=60, pid=guest.pid, to="n3")
        faults.wait(source, "after_freeze")
        peer.do("send(7720)")
        guest.begin("receive()")
        faults.clear(source, "after_freeze")
        with pytest.raises(MigError):
            move.result()
    assert guest.answer() == COUNT
    ends_as_it_began(lab, guest)


def test_a_burst_that_home_has_not_counted_is_reported(lab: LabUnderTest, faults: Faults, guest: Servant, peer: Servant) -> None:
    guest.move("n2")
    with ThreadPoolExecutor(1) as other:
        faults.set("n3", "before_thaw", "hang")
        move = other.submit(migrate, lab, guest.pid, "n3")
        faults.wait("n3", "before_thaw")
        peer.do("send(7720)")
        drops = "cat /proc/[0-9]*/net/udp 2>/dev/null | awk '$2 ~ /:1E28$/ && $NF > 0' | grep -q ."
        lab.wait_for(lambda: lab.run("n3", drops).returncode == 0, "its socket overflows")
        faults.clear("n3", "before_thaw")
        move.result()
    lab.wait_for(lambda: lab.events(HOME, kind="network", pid=guest.pid), "its user is told")
    assert guest.end() == 0 and "UDP port 7720 had no room for all datagrams" in guest.last_words()


def test_a_socket_that_overflows_anyway_is_left_alone(lab: LabUnderTest, faults: Faults, guest: Servant, peer: Servant) -> None:
    peer.do("send(7720)")
    move_while_peer_sends(lab, faults, guest, peer, HOME, "n2")
    assert guest.ask("size()") == 200_000
    ends_as_it_began(lab, guest)
