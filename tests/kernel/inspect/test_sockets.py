"""State of TCP and UDP sockets that a move would lose is found, and nothing else."""

from __future__ import annotations

import contextlib
import ctypes
import os
import socket
import struct
from collections.abc import Callable, Iterator

import pytest

from mig.inspect import inet
from mig.network import sockets, transient_states
from tests.support.waiting import until

LOOPBACK = "127.0.0.1"


def classic_filter(s: socket.socket) -> None:
    accept_all = ctypes.create_string_buffer(struct.pack("HBBI", 6, 0, 0, 0xFFFF))
    s.setsockopt(socket.SOL_SOCKET, 26, struct.pack("HP", 1, ctypes.addressof(accept_all)))


def membership(s: socket.socket) -> None:
    s.setsockopt(socket.IPPROTO_IP, socket.IP_ADD_MEMBERSHIP, socket.inet_aton("239.1.2.3") + socket.inet_aton(LOOPBACK))


def md5_key(s: socket.socket) -> None:
    peer = struct.pack("=H2x4s120x", socket.AF_INET, socket.inet_aton(LOOPBACK))
    s.setsockopt(socket.IPPROTO_TCP, 14, peer + struct.pack("=2xH4x80s", 3, b"key"))


def cork(s: socket.socket) -> None:
    s.setsockopt(socket.IPPROTO_UDP, 1, 1)


@pytest.mark.parametrize(
    ("kind", "steps", "found"),
    [
        (socket.SOCK_STREAM, [], ""),
        (socket.SOCK_DGRAM, [classic_filter], ""),
        (socket.SOCK_DGRAM, [membership], "a multicast membership"),
        (socket.SOCK_DGRAM, [classic_filter, membership], "a multicast membership"),
        (socket.SOCK_STREAM, [md5_key], "a TCP-MD5 or TCP-AO key"),
        (socket.SOCK_DGRAM, [cork], "UDP_CORK"),
    ],
)
def test_state_that_cannot_be_read_back_is_named(kind: int, steps: list[Callable[[socket.socket], None]], found: str) -> None:
    with socket.socket(socket.AF_INET, kind) as s:
        for step in steps:
            step(s)
        assert inet.extra_state(s, s.getsockopt(socket.SOL_SOCKET, socket.SO_PROTOCOL)).partition(",")[0] == found


@contextlib.contextmanager
def connection() -> Iterator[tuple[socket.socket, socket.socket]]:
    with socket.create_server((LOOPBACK, 0)) as server, socket.create_connection(server.getsockname()) as a, server.accept()[0] as b:
        yield a, b


def test_data_behind_an_urgent_mark_delays_the_dump_until_it_is_read() -> None:
    with connection() as (a, b):
        its = [sockets.Inet(s, "tcp", os.getpid(), s.fileno()) for s in (a, b)]
        a.sendall(b"before")
        a.send(b"!", socket.MSG_OOB)
        a.sendall(b"after")
        until(lambda: not sockets.Memory.of(a).unsent, "all is acknowledged")
        assert "urgent data" in transient_states.not_now(its)
        assert b.recv(1, socket.MSG_OOB) == b"!"
        assert "urgent data" in transient_states.not_now(its)
        assert (b.recv(99), b.recv(2)) == (b"before", b"af")
        assert transient_states.not_now(its) == ""


def test_a_listener_with_an_empty_queue_is_not_stalled() -> None:
    with socket.create_server((LOOPBACK, 0)) as server, socket.create_connection(server.getsockname()), server.accept()[0]:
        assert not inet.is_stalled(server, os.getpid())
