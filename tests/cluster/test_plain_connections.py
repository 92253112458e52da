"""Connections that go beside CRIU's images (:mod:`mig.network.plain`) are afterwards as they were, and so are the others among them."""

from __future__ import annotations

import re
from collections.abc import Iterator
from typing import Any

import pytest

from tests.support.lab.helpers import Servant, servant
from tests.support.waiting import first

PLAIN = 40
"""More than go in one message."""
SERVER = """
import fcntl, os, select, signal, socket, struct
from socket import SOL_SOCKET as S, IPPROTO_TCP as T, IPPROTO_IP as I
listener = socket.create_server(('::', 0), family=socket.AF_INET6, dualstack_ipv6=True, backlog=200)
ready = select.epoll()
SET = [
    (T, socket.TCP_NODELAY, 1), (S, socket.SO_KEEPALIVE, 1), (T, socket.TCP_KEEPIDLE, 777), (T, socket.TCP_KEEPCNT, 3),
    (S, socket.SO_REUSEADDR, 0), (S, socket.SO_LINGER, struct.pack('ii', 1, 7)), (S, socket.SO_RCVTIMEO, struct.pack('ll', 500, 0)),
    (I, socket.IP_TOS, 16), (S, socket.SO_PRIORITY, 3), (T, socket.TCP_USER_TIMEOUT, 654321), (S, socket.SO_OOBINLINE, 1),
    (I, socket.IP_TTL, 9),
]
def take(n):
    global its
    its = [listener.accept()[0] for _ in range(n)]
    for i, s in enumerate(its):
        s.setsockopt(*SET[i % len(SET)])
        s.setblocking(i % 2)
        s.set_inheritable(i % 3 == 0)
        ready.register(s, select.EPOLLIN | (select.EPOLLET if i % 5 == 0 else 0))
    its[0].setsockopt(S, socket.SO_SNDBUF, 12345)
def odd(twice, owned, half, renamed):
    global copy
    copy = os.dup(twice.fileno())
    fcntl.fcntl(owned, fcntl.F_SETOWN, os.getpid())
    half.shutdown(socket.SHUT_WR)
    its[its.index(renamed)] = renamed.dup()  # watched under a number that it has no more
    renamed.close()
def state():
    found = {'buffer': its[0].getsockopt(S, socket.SO_SNDBUF), 'descriptors': sorted(os.listdir('/proc/self/fd'))}
    for i, s in enumerate(its):
        found[i] = s.getsockname(), s.getpeername(), s.get_inheritable(), os.get_blocking(s.fileno()), fcntl.fcntl(s, fcntl.F_GETOWN)
        found[i, 'user'] = os.fstat(s.fileno()).st_uid
        found |= {(i, level, name): s.getsockopt(level, name, 16) for level, name, _ in SET}
    return found
def heard(n):
    seen = set()
    while len(seen) < n:
        seen.update(fd for fd, _ in ready.poll(60))
    return [s.recv(99).decode() for s in its]
"""


@pytest.fixture
def both(lab: Any) -> Iterator[tuple[Servant, Servant]]:
    with servant(lab, 1000) as server, servant(lab, 0) as clients:
        server.do(SERVER)
        yield server, clients


def beside(lab: Any, node: str, pid: int) -> int:
    """Connections that the last move from there has left out of the images; -1 as long as it has not said that."""
    logs = "".join(log.read_text() for log in lab.path(node, "/run/mig/log").glob(f"*-{pid}*.log"))
    return int([-1, *re.findall(r"(\d+) connections beside them", logs)][-1])


@pytest.mark.parametrize("address", first(1, ("127.0.0.1", "::1")))
@pytest.mark.thorough
def test_they_are_as_they_were(lab: Any, both: tuple[Servant, Servant], address: str) -> None:
    server, clients = both
    count, port = PLAIN + 5, server.ask("listener.getsockname()[1]")
    clients.do(f"import socket; its = [socket.create_connection(({address!r}, {port}), 170) for _ in range({count})]")
    server.do(f"take({count}); odd(*its[-5:-1])")
    before = server.ask("state()")
    for source, to in (("n1", "n2"), ("n2", "n3"), ("n3", "home")):
        clients.do(f"its[-1].sendall(b'{to} {count - 1}')")  # one has something unread
        server.do("select.select(its[-1:], [], [])")
        server.move(to)
        if to != "home":
            lab.wait_for(lambda source=source: beside(lab, source, server.pid) >= PLAIN, "all plain ones went beside the images")
        assert server.ask("state()") == before
        clients.do(f"for i, s in enumerate(its[:-1]): s.sendall(b'{to} %d' % i)")
        assert server.ask(f"heard({count})") == [f"{to} {i}" for i in range(count)]
        server.do(f"for s in its[:{PLAIN}]: s.sendall(b'ok')")
        assert clients.ask(f"[s.recv(9) for s in its[:{PLAIN}]]") == [b"ok"] * PLAIN
        lab.wait_for(lambda: not any(server.ask("[fcntl.ioctl(s, 0x5411, bytes(4)) != bytes(4) for s in its]")), "all is acknowledged")
    assert server.end() == 0
    assert clients.ask("{s.recv(9) for s in its}") == {b""}


@pytest.mark.thorough
def test_more_than_select_can_count(lab: Any, both: tuple[Servant, Servant]) -> None:
    """Agent and keeper have a descriptor for each, and the deputy is told to close each."""
    server, clients = both
    count, port = 1100, server.ask("listener.getsockname()[1]")
    for s in both:
        s.do("import resource, socket; resource.setrlimit(resource.RLIMIT_NOFILE, (4096, 4096)); its = []")
    for _ in range(count // 100):
        clients.do(f"its += [socket.create_connection(('127.0.0.1', {port}), 170) for _ in range(100)]")
        server.do("its += [listener.accept()[0] for _ in range(100)]")
    for to in ("n2", "n3", "home"):
        server.move(to)
        server.do("for s in its[::50]: s.sendall(b'ok')")
        assert clients.ask("{s.recv(9) for s in its[::50]}") == {b"ok"}
    lab.wait_for(lambda: len(list(lab.path("n1", f"/proc/{server.pid}/fd").iterdir())) < 20, "the deputy has closed them")
