"""The datagrams that are still in the tunnel when a guest is frozen on its host arrive."""

from __future__ import annotations

import re
from concurrent.futures import ThreadPoolExecutor

import pytest

from tests.cluster.conftest import LabUnderTest
from tests.faults.conftest import HOME, Faults
from tests.support.lab.helpers import Servant, migrate, servant

pytestmark = pytest.mark.thorough

UDP = """
s = socket.socket(socket.AF_INET, socket.SOCK_DGRAM)
s.bind(('', {own}))
def send(count, size, port={other}):
    for n in range(count):
        s.sendto(b'%*d' % (size, n), ('127.0.0.1', port))
def receive(count):
    numbers = []
    while len(numbers) < count and select.select([s], [], [], 10)[0]:
        numbers.append(int(s.recv(2000)))
    return numbers
"""
STALL = "table inet stall {{ chain in {{ type filter hook input priority 0; tcp sport {0} drop; }}; }}"


def tunnel_port(lab: LabUnderTest, guest: Servant, peer: Servant) -> int:
    """Make the tunnel the busiest connection from n2 to home, and return its port on n2."""
    for _ in range(20):
        guest.do("send(50, 1400)")
        assert peer.ask("receive(50)") == list(range(50))
    listed = lab.run("n2", f"ss -tinpHO dst {lab.lab.node(HOME).addr}", check=True).stdout
    return max((int(sent), int(port)) for port, sent in re.findall(r":(\d+) .*mig-relay.* bytes_sent:(\d+)", listed))[1]


@pytest.mark.parametrize(("direction", "to"), [("in", "n3"), ("out", "home"), ("last", "n3")])
def test_a_move_waits_for_them(lab: LabUnderTest, faults: Faults, direction: str, to: str) -> None:
    """``last``: the guest has closed the socket from which it sent them."""
    with servant(lab, 1000) as guest, servant(lab, 1000) as peer, ThreadPoolExecutor(1) as other:
        guest.do(UDP.format(own=7721, other=7722))
        peer.do(UDP.format(own=7722, other=7721))
        guest.move("n2")
        port = tunnel_port(lab, guest, peer)
        if direction == "last":
            guest.do("s.close(); s = socket.socket(socket.AF_INET, socket.SOCK_DGRAM)")
        sender, receiver = (peer, guest) if direction == "in" else (guest, peer)
        node, rules = ("n2", STALL.replace("sport", "dport")) if direction == "in" else (HOME, STALL)
        waits = f"grep -rq 'keeper {guest.pid}\\b.*waiting for the tunnel' /run/mig/log"
        faults.set(HOME, "before_held", "hang")
        move = other.submit(migrate, lab, guest.pid, to)
        faults.wait(HOME, "before_held")
        lab.run(node, ["nft", rules.format(port)], check=True)
        try:
            sender.do("send(50, 100)" + "; s.close()" * (direction == "last"))
            faults.clear(HOME, "before_held")
            lab.wait_for(lambda: move.done() or lab.run("n2", waits).returncode == 0, "the move waits")
        finally:
            lab.run(node, "nft delete table inet stall")
        move.result()
        assert receiver.ask("receive(50)") == list(range(50))
        assert guest.end() == 0 and guest.last_words() == ""
