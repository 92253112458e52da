"""A guest or its user learns of datagrams that were not delivered."""

from __future__ import annotations

import errno
from collections.abc import Iterator
from typing import Any

import pytest

from tests.support.lab.helpers import Servant, servant
from tests.support.lab.network import TRY

pytestmark = pytest.mark.thorough

UDP = f"""{TRY}
DNS = bytes.fromhex('1234 0100 0001 0000 0000 0000 016100 0001 0001')
def udp(address):
    s = socket.socket(socket.AF_INET6 if ':' in address else socket.AF_INET, socket.SOCK_DGRAM)
    s.settimeout(30)
    return s
def query(address):
    with udp(address) as s:
        s.connect((address, 53))
        s.send(DNS)
        return trying(lambda: s.recv(9))
"""
FIREWALL = "table inet own { chain out { type filter hook output priority 0; udp dport { 53, 123, 443, 7800 } drop; }; }"
SLOW_LINK = """
ip link add slow type veth peer name far && ip addr add 192.0.2.1/24 dev slow && ip link set far up && ip link set slow up &&
ip neigh add 192.0.2.2 lladdr 02:00:00:00:00:02 dev slow && tc qdisc add dev slow root tbf rate 8kbit burst 2k limit {limit}
"""


@pytest.fixture
def guest(lab: Any) -> Iterator[Servant]:
    try:
        with servant(lab) as s:
            s.do(UDP)
            yield s
    finally:
        lab.run("n1", "nft delete table inet own; ip link del slow")


def only_warning(lab: Any, guest: Servant) -> str:
    lab.wait_for(lambda: lab.events("n1", kind="network", pid=guest.pid), "its user is told")
    assert guest.end() == 0
    (line,) = guest.last_words().splitlines()
    return line


@pytest.mark.parametrize(("address", "size", "place"), [("127.0.0.1", 1, "127.0.0.1 port 7800"), ("::1", 9000, "::1")])
def test_a_refused_datagram_is_reported_but_a_query_just_fails(lab: Any, guest: Servant, address: str, size: int, place: str) -> None:
    lab.run("n1", ["nft", FIREWALL], check=True)
    guest.move("n2")
    assert guest.ask(f"query('{address}')") == ("PermissionError" if ":" in address else "OSError")
    guest.do(f"s = udp('{address}'); s.sendto(bytes({size}), ('{address}', 7800))")
    assert f"home could not send its datagrams to {place} (Operation not permitted)" in only_warning(lab, guest)


@pytest.mark.parametrize("port", [53, 123, 443])
def test_the_port_of_a_query_does_not_hide_other_datagrams(lab: Any, guest: Servant, port: int) -> None:
    """The first warning is the only one, and names ::1 only if no query has caused it."""
    lab.run("n1", ["nft", FIREWALL], check=True)
    guest.move("n2")
    guest.do("import hashlib; noise = hashlib.sha512().digest()")
    guest.do("quic = [b'\\xc0\\0\\0\\0\\1' + noise + bytes(1200), b'\\x41' + noise]")
    guest.do("queries = [(DNS, 53), (b'\\x23' + bytes(47), 123), *((packet, 443) for packet in quic)]")
    guest.do("s = udp('::1')\nfor data, port in queries: s.sendto(data, ('::ffff:127.0.0.1', port))")
    guest.do(f"s.sendto(b'result 17 of 100: 3.14159, after 2718 steps of the simulation', ('::1', {port}))")
    assert f"home could not send its datagrams to ::1 port {port}" in only_warning(lab, guest)


def test_ciphertext_without_a_handshake_is_not_taken_for_quic(lab: Any, guest: Servant) -> None:
    lab.run("n1", ["nft", FIREWALL], check=True)
    guest.move("n2")
    guest.do("import hashlib; s = udp('::1'); s.sendto(b'\\xc0' + hashlib.shake_128().digest(1300), ('::1', 443))")
    assert "home could not send its datagrams to ::1 port 443" in only_warning(lab, guest)


@pytest.mark.parametrize("limit", ["10k", "100m"], ids=["interface", "socket"])
def test_datagrams_beyond_homes_buffers_are_reported(lab: Any, guest: Servant, limit: str) -> None:
    lab.run("n1", SLOW_LINK.format(limit=limit), check=True)
    guest.move("n2")
    guest.do("s = udp('')\nfor _ in range(15000): s.sendto(bytes(1400), ('192.0.2.2', 7800))")
    assert "datagrams to 192.0.2.2 port 7800 faster than" in only_warning(lab, guest)


def test_a_pending_error_moves_with_its_socket(guest: Servant) -> None:
    guest.do("import select; both = [udp(a) for a in ('127.0.0.1', '::1')]")
    guest.do("for s, a in zip(both, ('127.0.0.1', '::1')): s.connect((a, 7801)); s.send(b'x'); select.select([s], [], [])")
    for to in ("n2", "n3", "home"):
        guest.move(to)
    assert guest.ask("[s.getsockopt(socket.SOL_SOCKET, socket.SO_ERROR) for s in both * 2]") == [errno.ECONNREFUSED] * 2 + [0] * 2


@pytest.mark.parametrize("port", [7802, 0], ids=["chosen", "ephemeral"])
def test_a_socket_that_left_home_connected_hears_its_next_peer(lab: Any, guest: Servant, port: int) -> None:
    guest.do(f"s = udp(''); s.bind(('', {port})); s.connect(('127.0.0.1', 7803))")
    guest.move("n2")
    guest.do("s.connect(('127.0.0.1', 7804))")
    with servant(lab) as peer:
        peer.do(UDP + "s = udp(''); s.bind(('', 7804))")
        peer.do(f"s.sendto(b'hello', {guest.ask('s.getsockname()')})")
        guest.do("s.settimeout(20)")
        assert guest.ask("s.recv(9)") == b"hello"
        guest.do("s.send(b'reply')")
        assert peer.ask("s.recv(9)") == b"reply"
    guest.move("home")
