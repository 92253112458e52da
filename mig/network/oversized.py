"""Deliver datagrams that a netfilter queue would truncate: those of nearly 64 KiB, and IPv6 fragments that arrive on loopback.

Such a datagram is passed on to the socket that reserves the guest's port at home. The agent reads it there and sends it to the keeper,
so it may arrive after smaller ones that were sent later. A broadcast to a port that the guest shares takes the same way, so that the
other sockets get it too.
"""

from __future__ import annotations

import asyncio
import errno
import os
import socket
import struct
from collections.abc import Callable

from mig.network import datagrams, interfaces
from mig.network.ports import Local, about, transport
from mig.network.queue import Packet
from mig.network.rules import OVERSIZED
from mig.network.sockets import plain_address

_CHECKSUM_AT, _NEEDS_CHECKSUM = 6, 1
_ETH_P_IP, _ETH_P_IPV6 = 0x0800, 0x86DD
_FIRST_S, _LAST_S = 0.002, 1.0
"""The first and the last delay, in seconds, before rereading the sockets for fragments that arrive late. The delay doubles each time."""


def is_one(packet: Packet) -> bool:
    """Return whether a UDP packet is oversized, or an IPv6 fragment."""
    at = transport(packet.data)[1]
    return (packet.data[0] >> 4 == 6 and at > 40) or int.from_bytes(packet.data[at + 4 : at + 6], "big") >= OVERSIZED


class Collector:
    """A reader of oversized datagrams from home's sockets, which passes each to ``deliver`` as an IP packet. Needs the running loop."""

    def __init__(self, deliver: Callable[[bytes], None]) -> None:
        self._deliver = deliver
        self._expected: dict[socket.socket, dict[Local, Local]] = {}
        """The destination of each expected datagram, by socket and sender."""
        self._again: asyncio.TimerHandle | None = None

    def expect(self, packet: Packet, kept: list[socket.socket]) -> None:
        """Record that ``packet`` is about to be delivered to one of the ``kept`` sockets. Call :meth:`collect` afterwards."""
        _, local, remote = about(packet)
        for s in kept:
            if s not in self._expected:
                datagrams.take(s)  # what was in the guest's socket when it left has gone along
            self._expected.setdefault(s, {})[remote] = local

    def collect(self, pause: float = _FIRST_S) -> None:
        """Forward the expected datagrams that have arrived, and schedule another check."""
        for s, senders in self._expected.items():
            for name, data in datagrams.take(s) if s.fileno() >= 0 else ():
                if to := senders.get(sender := plain_address(name)):
                    self._deliver(_packet(sender, to, data))
        if self._again is not None:
            self._again.cancel()
        if pause < _LAST_S:
            self._again = asyncio.get_running_loop().call_later(pause, self.collect, 2 * pause)
        else:
            self._expected.clear()


def _packet(sender: Local, to: Local, data: bytes) -> bytes:
    v6 = ":" in to[0]
    ends = b"".join(socket.inet_pton(socket.AF_INET6 if v6 else socket.AF_INET, a) for a, _ in (sender, to))
    udp = struct.pack(">HHHH", sender[1], to[1], 8 + len(data), 0xFFFF) + data
    if v6:
        return struct.pack(">IHBB", 6 << 28, len(udp), socket.IPPROTO_UDP, 64) + ends + udp
    head = struct.pack(">BxH4xBB", 0x45, 20 + len(udp), 64, socket.IPPROTO_UDP)
    return head + struct.pack(">H", -sum(struct.unpack(">9H", head + ends)) % 0xFFFF) + ends + udp


def deliver(device: int, packet: bytes) -> None:
    """Write an oversized datagram's packet to a cell's device, flagged so that its checksum is not verified. Raises ``OSError``."""
    if device < 0:  # fcntl would raise ValueError
        raise OSError(errno.ENODEV, "its cell has no network device")
    mac = interfaces.mac_address(device)
    ethernet = struct.pack(">6s6xH", mac, _ETH_P_IPV6 if packet[0] >> 4 == 6 else _ETH_P_IP) if mac else b""
    framed = struct.pack("=BBHHHH", _NEEDS_CHECKSUM, 0, 0, 0, len(ethernet) + transport(packet)[1], _CHECKSUM_AT) + ethernet + packet
    if os.write(device, framed) < len(framed):
        raise OSError(errno.EMSGSIZE, "the device took only a part of the packet")
