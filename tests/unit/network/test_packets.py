"""What is read from packets, and the packets that are made."""

from __future__ import annotations

import socket
import struct
from typing import Any, Literal

from hypothesis import given
from hypothesis import strategies as st

from mig.kernel.netlink import attribute, attributes
from mig.network import datagrams
from mig.network.ports import about
from mig.network.queue import Packet

_ports = st.integers(1, 65535)


def _ends_of(family: int, version: Literal[4, 6]) -> st.SearchStrategy[tuple[int, str, int, str, int]]:
    address = st.ip_addresses(v=version).map(lambda a: socket.inet_ntop(family, a.packed))  # as the kernel's library writes it
    return st.tuples(st.just(family), address, _ports, address, _ports)


_ends = _ends_of(socket.AF_INET, 4) | _ends_of(socket.AF_INET6, 6)


def _sum(data: bytes) -> int:
    """As a receiver adds up: right if nothing but ones is left."""
    total = sum(struct.unpack(f">{(len(data) + 1) // 2}H", data + bytes(len(data) % 2)))
    while total >> 16:
        total = (total & 0xFFFF) + (total >> 16)
    return total


@given(_ends, st.binary(max_size=40), st.booleans())
def test_a_datagram_tells_who_speaks_to_whom(ends: Any, data: bytes, leaves: bool) -> None:
    family, sender, from_port, to, port = ends
    packet = datagrams._packet(family, (sender, from_port), (to, port), data)
    local, remote = ((sender, from_port), (to, port)) if leaves else ((to, port), (sender, from_port))
    assert about(Packet(1, leaves, packet)) == ("udp", local, remote)
    assert packet.endswith(data)
    if family == socket.AF_INET6:
        assert _sum(packet[8:40] + struct.pack(">II", len(data) + 8, 17) + packet[40:]) == 0xFFFF


def test_options_of_the_header_are_no_ports() -> None:
    packet = bytes([0x46, 0, 0, 44]) + bytes(5) + b"\x06" + bytes(2) + bytes([10, 0, 0, 1, 10, 0, 0, 2]) + b"\1" * 4 + bytes([0, 80, 4, 0])
    assert about(Packet(1, False, packet)) == ("tcp", ("10.0.0.2", 1024), ("10.0.0.1", 80))


@given(st.lists(st.tuples(st.integers(1, 0x3FFF), st.binary(max_size=20))))
def test_attributes_are_read_as_they_were_made(made: list[tuple[int, bytes]]) -> None:
    assert [*attributes(b"".join(attribute(kind, value) for kind, value in made))] == made


@given(st.binary(max_size=60))
def test_no_message_of_the_kernel_is_read_for_ever(data: bytes) -> None:
    assert len([*attributes(data)]) <= len(data) // 4
