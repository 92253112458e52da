"""The error that a UDP socket's program has not seen yet survives a dump, or delays it."""

from __future__ import annotations

import errno
import os
import select
import socket
import subprocess
import threading
from collections.abc import Iterator

import pytest

from mig.kernel import netlink
from mig.network import socket_state, sockets, transient_states


@pytest.fixture(params=["127.0.0.1", "::1", "::ffff:127.0.0.1"])
def udp(request: pytest.FixtureRequest) -> Iterator[sockets.Inet]:
    """A socket that is connected to a closed port, in a network namespace of its own."""
    with netlink.entered(), socket.socket(socket.AF_INET6 if ":" in request.param else socket.AF_INET, socket.SOCK_DGRAM) as s:
        subprocess.run(["ip", "link", "set", "lo", "up"], check=True)
        s.connect((request.param, 9))
        yield sockets.Inet(s, "udp", threading.get_native_id(), s.fileno())


def provoke(s: socket.socket) -> None:
    s.send(b"x")
    poll = select.poll()
    poll.register(s, 0)
    poll.poll()


def test_the_error_comes_before_the_unread_datagrams_again(udp: sockets.Inet) -> None:
    with socket.socket(udp.sock.family, socket.SOCK_DGRAM) as peer:
        peer.bind(udp.sock.getpeername())
        peer.sendto(b"unread", udp.sock.getsockname())
        udp.sock.recv(1, socket.MSG_PEEK)
    provoke(udp.sock)
    assert transient_states.not_now([udp]) == ""
    socket_state.give_back(socket_state.read([udp]))
    with pytest.raises(ConnectionRefusedError):
        udp.sock.recv(9)
    assert udp.sock.recv(9) == b"unread"


def test_other_errors_are_restored_too(udp: sockets.Inet) -> None:
    for error in (errno.EPROTO, errno.EMSGSIZE, errno.EACCES if udp.local[0] == "::1" else errno.EHOSTUNREACH):
        socket_state.apply([socket_state.Rest(1, udp.fd, error=error)], {1: os.getpid()})
        assert udp.sock.getsockopt(socket.SOL_SOCKET, socket.SO_ERROR) == error


def test_an_error_queue_delays_the_dump_until_it_is_read(udp: sockets.Inet) -> None:
    udp.sock.setsockopt(*((socket.IPPROTO_IPV6, 25) if udp.local[0] == "::1" else (socket.IPPROTO_IP, 11)), 1)
    provoke(udp.sock)
    assert "has not read yet" in transient_states.not_now([udp])
    udp.sock.recvmsg(9, 256, socket.MSG_ERRQUEUE)
    assert transient_states.not_now([udp]) == ""
