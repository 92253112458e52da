"""Multipath TCP, with which Go listens by default."""

from __future__ import annotations

import errno

import pytest

from mig.network.sockets import MPTCP
from tests.support.lab.helpers import servant

pytestmark = pytest.mark.long

SERVER = f"""
import socket
listener = socket.socket(socket.AF_INET6, socket.SOCK_STREAM, {MPTCP})
listener.setsockopt(socket.IPPROTO_TCP, socket.TCP_KEEPIDLE, 77)
listener.bind(('::', 0))
listener.listen()
def socket_error():
    try:
        socket.socket(proto={MPTCP}).close()
    except OSError as e:
        return e.errno
"""


@pytest.fixture(autouse=True)
def enabled_at_home(lab):
    """Some kernels have it off by default. The setting belongs to the node's network namespace."""
    setting = "/proc/sys/net/mptcp/enabled"
    was = lab.run("n1", f"cat {setting} && echo 1 > {setting}", check=True).stdout.strip()
    yield
    lab.run("n1", f"echo {was} > {setting}", check=True)


def connect(server, client, protocol):
    port = server.ask("listener.getsockname()[1]")
    client.do(f"import socket; c = socket.socket(proto={protocol}); c.connect(('127.0.0.1', {port})); c.sendall(b'x')")
    server.do("c = listener.accept()[0]")


def test_a_listener_moves_and_serves_both_kinds_of_client(lab):
    with servant(lab) as s, servant(lab) as client:
        s.do(SERVER)
        for to, protocol in [("n2", 0), ("n3", MPTCP), ("home", MPTCP)]:
            connect(s, client, protocol)
            s.move(to)
            assert s.ask("c.recv(9), listener.getsockopt(socket.IPPROTO_TCP, socket.TCP_KEEPIDLE)") == (b"x", 77)
            assert s.ask("socket_error()") == (None if to == "home" else errno.ENOPROTOOPT)


def test_a_connection_is_refused(lab):
    with servant(lab) as s, servant(lab) as client:
        s.do(SERVER)
        connect(s, client, MPTCP)
        moved = lab.run("n1", ["migrate", str(s.pid), "n2"])
        assert moved.returncode == 3 and "GODEBUG=multipathtcp=0" in moved.stderr
        assert s.ask("c.recv(9)") == b"x"
