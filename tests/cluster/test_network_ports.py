"""A guest has as many ports as it needs, is reached at each, and gets datagrams as they were sent."""

from __future__ import annotations

import itertools
from collections.abc import Iterator
from typing import Any

import pytest

from tests.support.lab.helpers import Servant, migrate, servant, unmirrored_port
from tests.support.lab.network import TRY
from tests.support.waiting import some

_ports = itertools.count(7520)
MANY, ROUTE = 10_000, ("n3", "home", "n2")
HELPERS = """
import resource, threading
resource.setrlimit(resource.RLIMIT_NOFILE, (resource.getrlimit(resource.RLIMIT_NOFILE)[1],) * 2)
held = []
def serve(port, hold):
    s = socket.create_server(('', port), backlog=4096)
    def run():
        while c := s.accept()[0]:
            held.append(c) if hold else (c.sendall(c.recv(9)), c.recv(9), c.close())
    threading.Thread(target=run, daemon=True).start()
def visit(port):
    with socket.create_connection(('127.0.0.1', port), timeout=60) as s:
        return s.send(b'x') and len(s.recv(9))
def own_ports():
    read = lambda name: open(f'/proc/sys/net/ipv4/ip_local_{name}').read()
    reserved = {p for r in read('reserved_ports').strip().split(',') if r for p in range(int(r.split('-')[0]), int(r.split('-')[-1]) + 1)}
    first, last = map(int, read('port_range').split())
    return [p for p in range(first, last + 1) if p not in reserved]
def datagrams(address, port):
    s = socket.socket(socket.AF_INET6 if ':' in address else socket.AF_INET, socket.SOCK_DGRAM)
    s.setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, 1 << 20)
    s.settimeout(60)
    s.bind((address, port))
    return s
"""


def _servant(lab: Any) -> Iterator[Servant]:
    with servant(lab, 1000) as s:
        s.do(TRY + HELPERS)
        yield s


@pytest.fixture
def guest(lab: Any) -> Iterator[Servant]:
    yield from _servant(lab)


@pytest.fixture
def other(lab: Any) -> Iterator[Servant]:
    """A second process of the same home."""
    yield from _servant(lab)


@pytest.fixture
def at_home(lab: Any) -> Iterator[Servant]:
    yield from _servant(lab)


def kept(lab: Any, guest: Servant) -> list[str]:
    return list(next(g["ports"] for g in lab.ask("n1", "guests", all=True)["guests"] if g["pid"] == guest.pid))


@pytest.mark.thorough
def test_a_server_is_reached_at_a_port_that_any_guest_has_leased(lab: Any, guest: Servant, other: Servant, at_home: Servant) -> None:
    for who in (guest, other):
        migrate(lab, who.pid, "n2")
        assert who.ask(f"trying(lambda: hear('127.0.0.1', {next(_ports)}))") == "ConnectionRefusedError"
    for server, owner in itertools.product((guest, other), repeat=2):
        port = owner.ask("own_ports()")[7 + 2 * (server is owner)]  # connect() prefers the others
        assert server.ask(f"say_back({port}) or hear('127.0.0.1', {port})") == "127.0.0.1"
        assert at_home.ask(f"hear('127.0.0.1', {port})") == "127.0.0.1"
        server.do(f"d = datagrams('', {port})")
        at_home.do(f"datagrams('', 0).sendto(b'here', ('127.0.0.1', {port}))")
        assert server.ask("d.recv(9)") == b"here"
    guest.do("say_back(32700)")
    assert at_home.ask("hear('127.0.0.1', 32700)") == "127.0.0.1"


@pytest.mark.parametrize("count", [1000, pytest.param(3 * MANY, marks=pytest.mark.long)])
@pytest.mark.thorough
def test_connections_one_after_the_other(lab: Any, guest: Servant, at_home: Servant, count: int) -> None:
    port = next(_ports)
    at_home.do(f"serve({port}, False)")
    migrate(lab, guest.pid, "n2")
    for _ in range(count // 1000):
        assert guest.ask(f"sum(visit({port}) for _ in range(1000))") == 1000


@pytest.mark.parametrize(
    ("role", "route"), [pytest.param("client", (), marks=pytest.mark.thorough), *some([("client", ROUTE), ("server", ROUTE)])]
)
@pytest.mark.timeout(900)
def test_many_connections_at_once(lab: Any, guest: Servant, other: Servant, at_home: Servant, role: str, route: tuple[str, ...]) -> None:
    """Beside another guest, so that the ports which it has in advance are too few."""
    port = next(_ports)
    server, client = (guest, at_home) if role == "server" else (at_home, guest)
    for who in (other, guest):
        migrate(lab, who.pid, "n2")
    server.do(f"serve({port}, True)")
    lab.wait_for(lambda: server is at_home or kept(lab, guest), what="home knows of the guest's first use of the network")
    client.do(f"held += [socket.create_connection(('127.0.0.1', {port})) for _ in range({MANY})]")
    lab.wait_for(lambda: server.ask("len(held)") == MANY, what="all are accepted")
    for to in ("", *route):
        if to:
            migrate(lab, guest.pid, to)
        assert client.ask("sum(c.send(b'x') for c in held)") == MANY
        assert server.ask("sum(c.recv(9) == b'x' for c in held)") == MANY


def test_a_port_is_kept_at_home_while_the_guest_uses_it(lab: Any, guest: Servant, at_home: Servant) -> None:
    port = next(_ports)
    migrate(lab, guest.pid, "n2")
    guest.do(f"s = socket.create_server(('', {port})); d = datagrams('', {port})")
    lab.wait_for(lambda: kept(lab, guest) == [f"tcp {port}", f"udp {port}"], what="home keeps them before anybody connects")
    at_home.do(f"c = socket.create_connection(('127.0.0.1', {port}), timeout=60)")
    guest.do("c = s.accept()[0]; s.close(); d.close()")
    lab.wait_for(lambda: kept(lab, guest) == [f"tcp {port}"], what="only the port with a connection is left")
    at_home.do("c.sendall(b'still'); c.close()")
    assert guest.ask("c.recv(9), c.recv(9), c.close()") == (b"still", b"", None)
    lab.wait_for(lambda: kept(lab, guest) == [], what="it is released")
    at_home.do(f"d = datagrams('', {port})")
    lab.wait_for(lambda: guest.ask(f"trying(lambda: datagrams('', {port}).close())") == "OSError", what="home's UDP port is in use")


@pytest.mark.thorough
def test_a_server_whose_port_was_taken_at_home_gets_an_error(lab: Any, guest: Servant, at_home: Servant) -> None:
    """The guest does not see this port at home, so this is the race without its timing."""
    port = next(_ports)
    at_home.do(f"s = {unmirrored_port(port)}")
    migrate(lab, guest.pid, "n2")
    guest.do(f"s = socket.create_server(('', {port}))")
    assert guest.ask("trying(s.accept)") == "OSError"
    lab.wait_for(lambda: lab.events("n1", kind="network", pid=guest.pid), what="the user is told")
    reason = lab.events("n1", kind="network", pid=guest.pid)[0]["reason"]
    assert f"TCP port {port}" in reason
    assert guest.end() == 0 and reason in guest.last_words()


@pytest.mark.parametrize(("address", "largest"), [("127.0.0.1", 65507), pytest.param("::1", 65527, marks=pytest.mark.thorough)])
def test_datagrams_keep_their_borders_and_arrive(lab: Any, guest: Servant, at_home: Servant, address: str, largest: int) -> None:
    ports = {guest: next(_ports), at_home: next(_ports)}
    for who, port in ports.items():
        who.do(f"d = datagrams('{address}', {port}); s = datagrams('{address}', 0); data = bytes(range(251)) * 262")
    migrate(lab, guest.pid, "n2")
    for sender, receiver in itertools.permutations(ports):
        to = (address, ports[receiver])
        sender.do(f"s.sendmsg([data[:950]], [(socket.SOL_UDP, 103, bytes([100, 0]))], 0, {to})")  # UDP_SEGMENT
        assert receiver.ask("len(d.recv(9999))") == 100
        assert receiver.ask("[d.recv(9999) for _ in range(9)] == [data[:950][at : at + 100] for at in range(100, 950, 100)]")
        for size in (0, 1473, 30000, 65400, largest):
            sender.do(f"s.sendto(data[:{size}], {to})")
            assert receiver.ask(f"d.recv(1 << 16) == data[:{size}]"), size


@pytest.mark.thorough
@pytest.mark.parametrize("address", ["127.0.0.1", "::1"])
def test_a_fragmented_datagram_reaches_another_guest(lab: Any, guest: Servant, other: Servant, address: str) -> None:
    port = next(_ports)
    for who in (guest, other):
        migrate(lab, who.pid, "n2")
    other.do(f"d = datagrams('{address}', {port})")
    lab.wait_for(lambda: kept(lab, other), what="home keeps the port")
    guest.do(f"d = datagrams('{address}', 0); d.sendto(b'12345' * 1000, ('{address}', {port}))")
    other.do("d.sendto(*d.recvfrom(9999))")
    assert guest.ask("d.recv(9999)") == b"12345" * 1000


@pytest.mark.thorough
def test_it_hears_broadcasts_and_the_groups_that_it_joins(lab: Any, guest: Servant, at_home: Servant) -> None:
    port, home, group = next(_ports), lab.lab.node("n1").addr, "239.1.2.3"
    lab.run("n1", f"ip route add {group} dev eth0", check=True)
    try:
        migrate(lab, guest.pid, "n2")
        guest.do(f"d = datagrams('', {port}); d.setsockopt(0, socket.IP_ADD_MEMBERSHIP, socket.inet_aton('{group}') + bytes(4))")
        lab.wait_for(lambda: kept(lab, guest) and group in lab.run("n1", "ip maddr").stdout, what="home has joined")
        at_home.do("s = datagrams('', 0); s.setsockopt(socket.SOL_SOCKET, socket.SO_BROADCAST, 1)")
        guest.do(f"datagrams('', 0).sendto(b'own', ('{group}', {port}))")
        assert guest.ask("d.recv(99)") == b"own"
        for to in (group, f"{home.rpartition('.')[0]}.255"):
            at_home.do(f"s.sendto(b'{to}', ('{to}', {port}))")
            assert guest.ask("d.recv(99)") == to.encode()
        guest.do("d.close()")
        lab.wait_for(lambda: group not in lab.run("n1", "ip maddr").stdout, what="home has left")
    finally:
        lab.run("n1", f"ip route del {group} dev eth0")


@pytest.mark.parametrize("since", ["before the move", pytest.param("after the move", marks=pytest.mark.thorough)])
def test_a_client_reuses_the_port_of_a_connection_in_time_wait_at_home(guest: Servant, at_home: Servant, since: str) -> None:
    """The server has closed first, as a web server does. The packet rules then find that socket instead of the port's placeholder."""
    port, source = next(_ports), next(_ports)
    at_home.do(f"def connect(): return socket.create_connection(('127.0.0.1', {port}), 60, ('127.0.0.1', {source}))")
    guest.do(f"listener = socket.create_server(('', {port}))")
    at_home.do("c = connect()")
    guest.do("listener.accept()[0].close()")
    assert at_home.ask("c.recv(1)") == b""
    if since == "after the move":
        guest.move("n2")
    at_home.do("c.close()")
    if since == "before the move":
        guest.move("n2")
    at_home.do("c = connect(); c.sendall(b'again')")
    assert guest.ask("listener.accept()[0].recv(9)") == b"again"
