"""Datagrams that a socket has no room for after a move are reported, and no others."""

from __future__ import annotations

import contextlib
import ctypes
import os
import socket
import struct
import subprocess
import threading
from collections.abc import Iterator

import pytest

from mig.kernel import netlink
from mig.network.receive_buffers import ReceiveBuffers
from mig.network.sockets import Memory
from tests.support.waiting import until

SO_ATTACH_FILTER, BPF_RETURN = 26, 6


class Arrival:
    """A bound socket with the smallest buffer, and the warnings about it."""

    def __init__(self, address: str) -> None:
        self.sock = socket.socket(socket.AF_INET6 if ":" in address else socket.AF_INET, socket.SOCK_DGRAM)
        self.sock.setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, 0)
        self.sock.bind((address, 0))
        self.warnings: list[str] = []
        self.buffers = ReceiveBuffers(lambda: [os.getpid()], self.warnings.append, threading.get_native_id)

    def resume(self, backlog: int | None = 0) -> None:
        self.buffers.add(os.getpid(), self.sock.fileno(), backlog)
        self.buffers.before_release(0)

    def flood(self) -> None:
        before = Memory.of(self.sock).drops
        for _ in range(20):
            self.sock.sendto(bytes(1000), self.sock.getsockname())
        until(lambda: Memory.of(self.sock).drops > before, "the socket drops datagrams")

    def attach_filter(self, keeps: int) -> None:
        code = ctypes.create_string_buffer(struct.pack("HBBI", BPF_RETURN, 0, 0, keeps))
        self.sock.setsockopt(socket.SOL_SOCKET, SO_ATTACH_FILTER, struct.pack("HP", 1, ctypes.addressof(code)))

    def is_reported(self) -> bool:
        self.buffers.shrink()
        return bool(self.warnings)


@pytest.fixture(params=["127.0.0.1", "::1"])
def arrival(request: pytest.FixtureRequest) -> Iterator[Arrival]:
    with netlink.entered():
        subprocess.run(["ip", "link", "set", "lo", "up"], check=True)
        with contextlib.closing((one := Arrival(request.param)).sock):
            yield one


@pytest.mark.parametrize("overflows", [True, False])
def test_a_closed_socket(arrival: Arrival, overflows: bool) -> None:
    arrival.resume()
    if overflows:
        arrival.flood()
    arrival.sock.close()
    assert arrival.is_reported() == overflows


@pytest.mark.parametrize("keeps", [0xFFFF, 0], ids=["accepts", "rejects"])
def test_a_socket_with_a_filter(arrival: Arrival, keeps: int) -> None:
    arrival.attach_filter(keeps)
    arrival.resume()
    arrival.flood()
    assert arrival.is_reported() == bool(keeps)


@pytest.mark.parametrize("reads", [True, False])
def test_a_socket_that_was_overflowing(arrival: Arrival, reads: bool) -> None:
    arrival.flood()
    arrival.resume(backlog=None)
    arrival.flood()
    with contextlib.suppress(BlockingIOError):
        while reads:
            arrival.sock.recv(1, socket.MSG_DONTWAIT)
    assert arrival.is_reported() == reads
