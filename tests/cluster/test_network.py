"""Connections move with their process, and wherever that is it speaks and hears as at home."""

from __future__ import annotations

import itertools
from collections.abc import Iterator
from typing import Any

import pytest

from mig.errors import MigError
from tests.support.lab.helpers import GUESTS, Servant, migrate, servant, unmirrored_port
from tests.support.lab.network import TRY
from tests.support.lab.outsider import Clients, Outsider
from tests.support.waiting import first, some

_ports = itertools.count(7300)


@pytest.fixture
def outsider(lab: Any) -> Iterator[Outsider]:
    """Somebody who knows nothing of the pool."""
    o = Outsider(lab)
    yield o
    o.end()


@pytest.fixture
def guest(lab: Any) -> Iterator[Servant]:
    with servant(lab, 1000) as s:
        s.do(TRY)
        yield s


@pytest.fixture
def at_home(lab: Any) -> Iterator[Servant]:
    """A process that stays at n1."""
    with servant(lab, 0) as s:
        s.do(TRY)
        yield s


@pytest.mark.parametrize(
    ("connections", "route"),
    some([(100, ("n2", "n3", "home") * 3), (1000, ("n2", "n3", "home")), (4, ("n2", "n3", "home", "n3"))], (4, ("n2", "n3", "home", "n3"))),
)
def test_clients_of_a_server_that_moves_see_a_pause_only(lab: Any, outsider: Outsider, connections: int, route: tuple[str, ...]) -> None:
    port = next(_ports)
    server = lab.spawn("n1", ["python3", "-S", str(GUESTS / "echo.py"), str(port)], uid=1000)
    lab.wait_for(lambda: f":{port} " in lab.run("n1", "ss -tln").stdout, what="it listens")
    clients = Clients(outsider, port, connections)
    for to in route:
        clients.all_go_on()
        migrate(lab, server, to)
    clients.all_go_on()
    clients.end()


FILM = """
ffmpeg -v error {live} -f lavfi -i testsrc=r=25:s=320x240 -flags +bitexact -fflags +bitexact -c:v mpeg2video -f mpegts {to}
"""
WATCH = """
import hashlib, select, sys, time, urllib.request
with urllib.request.urlopen(sys.argv[1]) as film:
    gap, last, seen, size, more = 0, time.monotonic(), hashlib.sha256(), 0, 1 << 18
    print(flush=True)
    while more > 0:  # so many bytes after the end of its input
        assert (data := film.read1(1 << 16))
        now = time.monotonic()
        gap, last, size = max(gap, now - last), now, size + len(data)
        seen.update(data)
        more -= len(data) if select.select([0], [], [], 0)[0] else 0
print(seen.hexdigest(), size, gap)
"""


@pytest.mark.long
def test_a_film_goes_on(lab: Any, outsider: Outsider) -> None:
    """It is made while it is watched, on three machines."""
    port = next(_ports)
    address = f"http://{outsider.home}:{port}/"
    makes = lab.spawn("n1", FILM.format(live="-re", to=f"-listen 1 {address}").split())
    lab.wait_for(lambda: f":{port} " in lab.run("n1", "ss -tln").stdout, what="it listens")
    viewer = outsider.start(["python3", "-c", WATCH, address])
    assert viewer.stdout is not None and viewer.stdout.readline() == "\n"
    for to in ("n2", "n3", "home"):
        migrate(lab, makes, to)
    seen, size, gap = viewer.communicate()[0].split()
    unmoved = FILM.format(live="", to=f"- | head -c {size} | sha256sum")
    assert seen == lab.run("n1", ["sh", "-c", unmoved], check=True).stdout.split()[0]
    print(f"the longest time without a picture: {float(gap):.2f} s")


@pytest.mark.thorough
def test_ipv6_too(lab: Any, outsider: Outsider) -> None:
    port, home = next(_ports), "fd77::1"
    lab.run("n1", f"ip addr add {home}/64 dev eth0 nodad", check=True)
    outsider.run(["ip", "addr", "add", "fd77::2/64", "dev", "eth0", "nodad"])
    try:
        server = lab.spawn("n1", ["python3", "-S", str(GUESTS / "echo.py"), str(port)], uid=1000)
        lab.wait_for(lambda: f":{port} " in lab.run("n1", "ss -tln").stdout, what="it listens")
        clients = Clients(outsider, port, 4, home)
        for to in ("n2", "n3", "home"):
            clients.all_go_on()
            migrate(lab, server, to)
        clients.all_go_on()
        clients.end()
    finally:
        lab.run("n1", f"ip addr del {home}/64 dev eth0", check=True)


@pytest.mark.thorough
def test_much_comes_by_a_connection_that_was_made_on_localhost(lab: Any, guest: Servant, at_home: Servant) -> None:
    """Its packets are larger than a queue of the kernel takes."""
    port = next(_ports)
    at_home.do(f"s = socket.create_server(('127.0.0.1', {port}))")
    guest.do(f"c = socket.create_connection(('127.0.0.1', {port}))")
    at_home.do("c = s.accept()[0]")
    migrate(lab, guest.pid, "n2")
    at_home.begin("c.sendall(bytes(range(251)) * 40_000)")
    assert guest.ask("c.recv(251 * 40_000, socket.MSG_WAITALL) == bytes(range(251)) * 40_000")
    at_home.answer()


@pytest.mark.thorough
def test_home_s_ipv6_loopback_is_the_guest_s(lab: Any, guest: Servant, at_home: Servant) -> None:
    service, old, only4, only6, both, closed = (next(_ports) for _ in range(6))
    at_home.do(f"say_back({service}, '::1'); s = socket.create_server(('::1', {old}), family=socket.AF_INET6)")
    at_home.do(f"d = socket.socket(socket.AF_INET6, socket.SOCK_DGRAM); d.bind(('::1', {service}))")
    guest.do(f"c = socket.create_connection(('::1', {old})); say_back({only6}, '::'); data = os.urandom(1 << 20)")
    at_home.do("c = s.accept()[0]")
    for to in ("n2", "n3", "home"):
        migrate(lab, guest.pid, to)
        assert guest.ask(f"hear('::1', {service})") == "::1"
        at_home.begin("c.sendall(c.recv(1 << 20, socket.MSG_WAITALL)), d.sendto(*d.recvfrom(9000))")
        assert guest.ask("c.sendall(data) or c.recv(1 << 20, socket.MSG_WAITALL) == data")
        guest.do(f"u = socket.socket(socket.AF_INET6, socket.SOCK_DGRAM); u.sendto(data[:5000], ('::1', {service}))")
        assert guest.ask("u.recv(9000) == data[:5000]")
        at_home.answer()
        if to == "n2":
            guest.do(f"say_back({only4}); say_back({both}); say_back({both}, '::')")
            guest.do("l = socket.create_server(('::1', 0), family=socket.AF_INET6)")
            guest.do("a = socket.create_connection(l.getsockname()[:2]); b = l.accept()[0]")
        assert guest.ask("a.send(b'itself'), b.recv(9)") == (6, b"itself")
        for who in (at_home, guest):
            assert who.ask(f"hear('127.0.0.1', {both}), hear('::1', {both}), hear('::1', {only6})") == ("127.0.0.1", "::1", "::1")
            for nobody in (("::1", closed), ("::1", only4), ("127.0.0.1", only6)):
                assert who.ask(f"trying(lambda: hear{nobody})") == "ConnectionRefusedError"


READ_SLOWLY = """
import socket, sys, time
s = socket.socket()
s.setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, 1 << 15)
s.connect((sys.argv[1], int(sys.argv[2])))
s.sendall(b"take 2097152")
print(len(s.recv(1)), flush=True)
sys.stdin.readline()
print(1 + sum(map(len, iter(lambda: s.recv(1 << 16), b""))))
"""


@pytest.mark.thorough
def test_the_last_words_of_a_closed_connection_arrive(lab: Any, outsider: Outsider) -> None:
    """The process has said them and closed, the kernel still sends them, and the process goes elsewhere."""
    port = next(_ports)
    server = lab.spawn("n1", ["python3", "-S", str(GUESTS / "echo.py"), str(port)], uid=1000)
    lab.wait_for(lambda: f":{port} " in lab.run("n1", "ss -tln").stdout, what="it listens")
    readers = []
    for to in ("n2", "n3", "home"):
        r = outsider.start(["python3", "-S", "-c", READ_SLOWLY, outsider.home, str(port)])
        assert r.stdout is not None and r.stdout.readline() == "1\n"
        readers.append(r)
        migrate(lab, server, to)
    for r in readers:
        said, _ = r.communicate("\n")
        assert said == "2097152\n"


def test_it_speaks_and_hears_as_at_home(lab: Any, outsider: Outsider, guest: Servant, at_home: Servant) -> None:
    local, open_, udp, closed = (next(_ports) for _ in range(4))
    at_home.do(f"say_back({local}, '127.0.0.1'); say_back({open_})")
    home, me = outsider.home, f"hear('{outsider.home}', {open_})"
    for to in ("n2", "n3", "home"):
        migrate(lab, guest.pid, to)
        assert guest.ask(f"hear('127.0.0.1', {local})") == "127.0.0.1"
        assert guest.ask(me) == home
        assert guest.ask(f"trying(lambda: hear('{home}', {closed}))") == "ConnectionRefusedError"
        # an error that comes back for a datagram
        guest.do(f"u = socket.socket(socket.AF_INET, socket.SOCK_DGRAM); u.settimeout(60); u.connect(('{home}', {closed})); u.send(b'x')")
        assert guest.ask("trying(lambda: u.recv(9))") == "ConnectionRefusedError"
        if to != "home":  # where the kernel may let only some users do this
            assert guest.ask(f"ping('{outsider.addr}')") is True
        # its own new ports are home's, for itself and for others
        port = next(_ports)
        guest.do(f"say_back({port})")
        assert guest.ask(f"hear('127.0.0.1', {port})") == "127.0.0.1"
        assert at_home.ask(f"hear('127.0.0.1', {port})") == "127.0.0.1"
        assert outsider.run(["python3", "-c", f"{TRY}\nprint(hear('{home}', {port}))"]).strip() == outsider.addr
        assert at_home.ask(f"trying(lambda: socket.create_server(('', {port})))") == "OSError"
    at_home.do(f"d = socket.socket(socket.AF_INET, socket.SOCK_DGRAM); d.bind(('', {udp})); d.settimeout(60)")
    migrate(lab, guest.pid, "n2")
    guest.do(f"u = socket.socket(socket.AF_INET, socket.SOCK_DGRAM); u.settimeout(60); u.sendto(b'there', ('127.0.0.1', {udp}))")
    at_home.do("said, who = d.recvfrom(99); d.sendto(said + b' and back', who)")
    assert guest.ask("u.recv(99)") == b"there and back"


@pytest.mark.thorough
@pytest.mark.parametrize(("family", "address", "port"), [("AF_INET", "127.0.0.1", 65535), ("AF_INET", "", 0), ("AF_INET6", "::1", 0)])
def test_a_bound_socket_connects_to_the_guest_s_own_listener(guest: Servant, family: str, address: str, port: int) -> None:
    """Home must see both directions of the connection, or neither."""
    guest.do(f"""
listener = socket.create_server(({address!r}, {port}), family=socket.{family})
def bound(port):
    (s := socket.socket(socket.{family})).bind(({address!r}, port))
    return s
def exchange(client):
    client.settimeout(60)
    client.connect(listener.getsockname())
    with client, listener.accept()[0] as server:
        return client.send(b'a'), server.recv(9), server.send(b'b'), client.recv(9)
from_home = bound(0)
""")
    guest.move("n2")
    for client in ("from_home", f"bound({next(_ports)})", "bound(0)"):
        assert guest.ask(f"exchange({client})") == (1, b"a", 1, b"b")


@pytest.mark.thorough
def test_a_socket_that_was_bound_at_home_connects_listens_and_frees_its_port(lab: Any, guest: Servant, at_home: Servant) -> None:
    service, client, server, lock, later = (next(_ports) for _ in range(5))
    at_home.do(f"say_back({service})")
    guest.do(f"bound = {{port: socket.socket() for port in {client, server, lock}}}; [s.bind(('', port)) for port, s in bound.items()]")
    guest.move("n2")
    guest.do(f"c = bound[{client}]; c.settimeout(60); c.connect(('127.0.0.1', {service}))")
    assert guest.ask("c.recv(99), c.recv(99)") == (b"127.0.0.1", b"")
    assert guest.ask(f"bound[{server}].listen(), socket.create_connection(('127.0.0.1', {server}), 60).send(b'x')") == (None, 1)
    guest.do(f"say_back({later})")
    lab.wait_for(lambda: any(f"tcp {later}" in g["ports"] for g in lab.guests("n1")), "home has had a report of its ports")
    for port in (lock, client):
        take = f"trying(lambda: socket.socket().bind(('', {port})))"
        assert at_home.ask(take) == "OSError"
        guest.do(f"bound[{port}].close()")
        lab.wait_for(lambda take=take: at_home.ask(take) is None, f"port {port} is free")
    assert guest.end() == 0


@pytest.mark.thorough
def test_home_s_new_address_is_the_guest_s(lab: Any, outsider: Outsider, guest: Servant) -> None:
    """As in another Wi-Fi, or when a VPN begins."""
    port = next(_ports)
    serve = f"{TRY}\nsay_back({port})\nprint(flush=True)\nimport time\ntime.sleep(1000)"
    others = outsider.start(["python3", "-S", "-c", serve])
    assert others.stdout is not None and others.stdout.readline() == "\n"
    new = f"{outsider.home.rpartition('.')[0]}.77"
    migrate(lab, guest.pid, "n2")
    guest.do(f"""
def from_new():
    with socket.create_connection(('{outsider.addr}', {port}), source_address=('{new}', 0), timeout=60) as s:
        return s.recv(100).decode()
""")
    assert guest.ask("trying(from_new)") == "OSError"
    lab.run("n1", f"ip addr add {new}/24 dev eth0", check=True)
    try:
        lab.wait_for(lambda: guest.ask("trying(from_new)") == new, what="the guest has the new address")
    finally:
        lab.run("n1", f"ip addr del {new}/24 dev eth0", check=True)
    lab.wait_for(lambda: guest.ask(f"trying(lambda: socket.socket().bind(('{new}', 0)))") == "OSError", what="the guest has it no more")
    assert guest.ask(f"hear('{outsider.addr}', {port})") == outsider.home
    others.kill()
    others.communicate()


@pytest.mark.parametrize("hosts", first(1, [("n2", "n3"), ("n2", "n2")]), ids=["on two hosts", "on one host"])
@pytest.mark.thorough
def test_two_guests_of_one_home_talk(lab: Any, guest: Servant, hosts: tuple[str, str]) -> None:
    with servant(lab, 1000) as other:
        other.do(TRY)
        port = next(_ports)
        other.do(f"s = socket.create_server(('127.0.0.1', {port}))")
        guest.do(f"c = socket.create_connection(('127.0.0.1', {port}), timeout=120)")
        other.do("c, _ = s.accept()")
        for who, to in ((guest, hosts[0]), (other, hosts[1]), (guest, "n3"), (other, "home")):
            migrate(lab, who.pid, to)
            guest.do("c.sendall(b'there')")
            assert other.ask("c.recv(99)") == b"there"
            other.do("c.sendall(b'back')")
            assert guest.ask("c.recv(99)") == b"back"


@pytest.mark.thorough
def test_two_guests_have_the_same_port_of_two_kinds(lab: Any, guest: Servant) -> None:
    """As the ranks of Open MPI have."""
    with servant(lab, 1000) as other:
        port = next(_ports)
        other.do(f"import socket; s = socket.create_server(('', {port}))")
        guest.do(f"s = socket.socket(socket.AF_INET6); s.setsockopt(socket.IPPROTO_IPV6, socket.IPV6_V6ONLY, 1); s.bind(('::', {port}))")
        guest.do(f"s.listen(); c = socket.create_connection(('127.0.0.1', {port}), timeout=120)")
        other.do("c, _ = s.accept()")
        for who in (guest, other):
            migrate(lab, who.pid, "n2")
            guest.do("c.sendall(b'there')")
            assert other.ask("c.recv(99)") == b"there"


def test_a_service_at_home_has_a_port_from_which_the_guest_may_connect(lab: Any, guest: Servant, at_home: Servant) -> None:
    migrate(lab, guest.pid, "n2")
    port = int(guest.ask("open('/proc/sys/net/ipv4/ip_local_port_range').read()").split()[0]) + 7
    at_home.do(f"say_back({port})")
    assert guest.ask(f"hear('127.0.0.1', {port})") == "127.0.0.1"


def test_a_port_that_is_taken_at_home_is_not_free(lab: Any, guest: Servant, at_home: Servant) -> None:
    own, port = next(_ports), next(_ports)
    guest.do(f"s = socket.create_server(('', {own})); free = lambda *at: not trying(lambda: socket.create_server(at).close())")
    migrate(lab, guest.pid, "n2")
    assert guest.ask(f"free('', {port})")
    at_home.do(f"s = socket.create_server(('127.0.0.1', {port}))")
    lab.wait_for(lambda: not guest.ask(f"free('', {port})"), what="it is taken")
    assert guest.ask(f"free('127.0.0.2', {port})")
    guest.do("s.close()")
    at_home.do("s.close()")
    lab.wait_for(lambda: guest.ask(f"free('', {port})"), what="it is free again")
    assert guest.ask(f"free('', {own})")


@pytest.mark.thorough
def test_where_home_s_network_cannot_reach_only_others_go(lab: Any, guest: Servant) -> None:
    tun = lab.path("n2", "/dev/net/tun")
    away = tun.with_name("away")
    tun.rename(away)
    try:
        with servant(lab, 1000) as plain:
            plain.do(TRY)
            migrate(lab, plain.pid, "n2")
            told = lab.wait_for(lambda: lab.events("n1", kind="network", pid=plain.pid), what="the user is told")
            assert "on n2 it has the host's network" in told[0]["reason"]
            plain.do("s = socket.socket()")
            with pytest.raises(MigError) as e:
                lab.ask("n1", "migrate", wait=120, pid=plain.pid, to="n3", mode="auto")
            assert "in the network of its host" in str(e.value.reasons)
            assert plain.end() == 0 and told[0]["reason"] in plain.last_words()
        guest.do("s = socket.socket()")
        with pytest.raises(MigError) as e:
            lab.ask("n1", "migrate", wait=120, pid=guest.pid, to="n2", mode="auto")
        assert "it would not have its home's network: /dev/net/tun" in str(e.value.reasons)
    finally:
        away.rename(tun)
    migrate(lab, guest.pid, "n2")


@pytest.mark.thorough
def test_a_server_comes_home_though_connections_were_closed_at_its_port(lab: Any, guest: Servant) -> None:
    """Home's kernel remembers them for a minute, and gives the port to nobody who does not say SO_REUSEADDR: ranks of Open MPI do not."""
    port = next(_ports)
    guest.do(
        f"l = socket.socket(); l.bind(('', {port})); l.listen(); c = socket.create_connection(('127.0.0.1', {port})); a = l.accept()[0]"
    )
    guest.do("a.close(); c.recv(1); c.close()")
    assert f":{port} " in lab.run("n1", "ss -tan state time-wait").stdout
    for to in ("n2", "home"):
        migrate(lab, guest.pid, to)
    guest.do(f"c = socket.create_connection(('127.0.0.1', {port})); l.accept()[0].sendall(b'hello')")
    assert guest.ask("c.recv(9)") == b"hello"


@pytest.mark.thorough
def test_its_network_outlives_new_rules_of_the_firewall(lab: Any, guest: Servant, at_home: Servant) -> None:
    """A firewall that is started again begins by removing all rules, but those that somebody else owns."""
    port = next(_ports)
    at_home.do(f"say_back({port})")
    migrate(lab, guest.pid, "n2")
    lab.run("n1", "nft flush ruleset", check=True)
    assert guest.ask(f"hear('127.0.0.1', {port})") == "127.0.0.1"
    assert "table inet mig-" in lab.run("n1", "nft list tables").stdout
    guest.end()
    lab.wait_for(lambda: "mig-" not in lab.run("n1", "nft list tables").stdout, what="no rule is left")


FORGE = """
import socket, struct, sys, time
def say(address, port):
    data, ends = f'{address} {port}'.encode(), socket.inet_aton(address) + socket.inet_aton(sys.argv[1])
    heads = struct.pack('>BxH4xBB2x8sHHH2x', 0x45, 28 + len(data), 64, 17, ends, port, int(sys.argv[2]), 8 + len(data))
    socket.socket(socket.AF_INET, socket.SOCK_RAW, socket.IPPROTO_RAW).sendto(heads + data, (sys.argv[1], 0))
home, taken, free = sys.argv[3], int(sys.argv[4]), int(sys.argv[5])
servers = [socket.create_server(('', port)) for port in (22, taken)]
for address, port in ((home, 22), (home, taken), ('203.0.113.9', free), (home, free)):
    say(address, port)
print('said', flush=True)
time.sleep(1000)
"""


@pytest.mark.thorough
def test_a_host_speaks_and_hears_for_its_guest_only(lab: Any, outsider: Outsider, guest: Servant, at_home: Servant) -> None:
    """Whatever root does there in the guest's network."""
    taken, free, port = (next(_ports) for _ in range(3))
    at_home.do(f"say_back({free}); d = socket.socket(socket.AF_INET, socket.SOCK_DGRAM); d.bind(('', {taken}))")
    at_home.do(f"t = {unmirrored_port(taken)}")
    heard = f"{TRY}\ns = socket.socket(socket.AF_INET, socket.SOCK_DGRAM)\ns.bind(('', {port}))\nprint(flush=True)\nprint(s.recv(99))"
    listener = outsider.start(["python3", "-S", "-c", heard])
    assert listener.stdout is not None and listener.stdout.readline() == "\n"
    migrate(lab, guest.pid, "n2")
    assert guest.ask(f"hear('{outsider.home}', {free})") == outsider.home
    there = lab.run("n2", "pgrep -u 1000 -f servant.py", check=True).stdout.split()[0]
    argv = ["nsenter", "-t", there, "-n", "python3", "-S", "-c", FORGE, outsider.addr, port, outsider.home, taken, free]
    forger = lab.spawn("n2", [*map(str, argv)], uid=0)
    lab.wait_for(lambda: "\n" in lab.output("n2", forger), what="all is said")
    assert lab.output("n2", forger) == "said\n"
    at_home.do(f"server = socket.create_server(('', {taken}), reuse_port=True)")
    assert listener.communicate()[0] == f"{f'{outsider.home} {free}'.encode()}\n"
    hear = f"{TRY}\nprint(trying(lambda: hear('{outsider.home}', %d)))"
    assert outsider.run(["python3", "-c", hear % 22]) == "ConnectionRefusedError\n"
    at_home.begin("server.accept()[0].sendall(b'home')")
    assert outsider.run(["python3", "-c", hear % taken]) == "home\n"
    at_home.answer()
