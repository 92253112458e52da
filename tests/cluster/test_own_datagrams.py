"""A guest's datagrams to its own sockets arrive as on loopback: at once and in order. All others reach home, or its user is told."""

from __future__ import annotations

from tests.cluster.conftest import LabUnderTest
from tests.support.lab.helpers import servant

UDP = """
import socket
def udp(address, port=0, *options):
    s = socket.socket(socket.AF_INET6 if ':' in address else socket.AF_INET, socket.SOCK_DGRAM)
    for option in options:
        s.setsockopt(socket.SOL_SOCKET, option, 1)
    s.bind((address, port))
    s.settimeout(60)
    return s
def at_once(bound, to, sizes):
    with udp(bound) as server, udp('::' if ':' in to else '') as client:
        for size in sizes:
            client.sendto(bytes(size), (to, server.getsockname()[1]))
        got = [server.recvfrom(1 << 16) for _ in sizes]
        server.sendto(b'reply', got[0][1])
        client.setblocking(False)
        return [len(data) for data, _ in got], client.recv(9)
"""
SIZES = [65507, 1, 9000, 0, 2]


def test_datagrams_to_a_new_port_of_its_own_arrive_at_once_and_in_order(lab: LabUnderTest) -> None:
    home = lab.lab.node("n1").addr
    ways = [("127.0.0.1", "127.0.0.1"), ("", "127.0.0.9"), ("", home), ("::1", "::1"), ("::", "127.0.0.1")]
    with servant(lab) as guest:
        guest.do(UDP)
        for node in ("n2", "n3"):
            guest.move(node)
            assert guest.ask(f"[at_once(*way, {SIZES}) for way in {ways}]") == [(SIZES, b"reply")] * len(ways)


def test_a_port_that_the_guest_has_closed_or_shares_leads_home(lab: LabUnderTest) -> None:
    with servant(lab) as guest, servant(lab) as at_home:
        guest.do(UDP + "s, shared = udp(''), udp('', 7721, socket.SO_REUSEADDR)")
        at_home.do(UDP + "plain, specific = udp('', 7720), udp('127.0.0.1', 7721, socket.SO_REUSEADDR)")
        guest.move("n2")
        guest.do("own = udp('', 7722); s.sendto(b'own', ('127.0.0.1', 7722))")
        assert guest.ask("own.recv(9), own.close()") == (b"own", None)
        at_home.do("def bound():\n try: return udp('', 7722)\n except OSError: return None")
        lab.wait_for(lambda: at_home.ask("bool(later := bound())"), "home releases the port")
        guest.do("for port in 7720, 7721, 7722: s.sendto(b'home', ('127.0.0.1', port))")
        assert at_home.ask("[s.recv(9) for s in (plain, specific, later)]") == [b"home"] * 3


def test_the_first_datagrams_from_a_chosen_port_arrive(lab: LabUnderTest) -> None:
    """They wait at home while the keeper's report of the same port arrives."""
    with servant(lab) as guest, servant(lab) as at_home:
        guest.do(UDP)
        at_home.do(UDP + "s = udp('', 7723)")
        guest.move("n2")
        for port in range(7400, 7500):
            guest.do(f"s = udp('', {port})\nfor i in range(60): s.sendto(bytes([i]), ('127.0.0.1', 7723))")
            assert at_home.ask("sorted(s.recv(1)[0] for _ in range(60))") == list(range(60))


def test_datagrams_from_a_port_that_is_in_use_at_home_cause_a_warning(lab: LabUnderTest) -> None:
    """The cell has no placeholder for the port of a connected socket."""
    with servant(lab) as guest, servant(lab) as at_home:
        guest.do(UDP)
        at_home.do(UDP + "s = udp('', 7724); s.connect(('127.0.0.1', 9))")
        guest.move("n2")
        guest.do("with udp('', 7724) as s: s.sendto(b'lost', ('127.0.0.1', 7725))")
        lab.wait_for(lambda: "dropped the datagrams from its UDP port 7724" in str(lab.events("n1", pid=guest.pid)), "its user is told")
