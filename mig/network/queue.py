"""A netfilter queue, in which packets wait until they get a verdict."""

from __future__ import annotations

import contextlib
import errno
import socket
import struct
from collections.abc import Callable
from dataclasses import dataclass

from mig.kernel.netlink import ACK, NETFILTER, REQUEST, Netlink, attribute, attributes, number, packed
from mig.network import nft

_SUBSYSTEM = 3 << 8
_PACKET, _VERDICT, _CONFIG, _VERDICT_BATCH = (_SUBSYSTEM | n for n in range(4))
DROP, ACCEPT, REPEAT = 0, 1, 4
"""The verdicts for a queued packet. REPEAT runs it through the chain that queued it again."""
_NUMBERS = range(0x2000, 0x4000)
"""The queue numbers that we use. They also appear in packet marks, where other programs claim the bits 0x4000 and 0x8000."""
_SO_RCVBUFFORCE, _SOL_NETLINK, _NO_ENOBUFS = 33, 270, 5
_BUFFER = 64 << 20
_MOST_PACKETS = 16384
_UNSEGMENTED = 4
"""NFQA_CFG_F_GSO"""


@dataclass(frozen=True)
class Packet:
    """A queued packet. ``leaves`` says whether it is outgoing."""

    id: int
    leaves: bool
    data: bytes


class Queue:
    """A netfilter queue with the first free ``number``, in which large segments stay whole. Raises ``OSError`` without kernel support.

    With ``datagrams``, the same socket also reads a second queue, whose number is in that attribute. There the kernel splits what
    UDP_SEGMENT or UDP_GRO has joined, which a reader could not do because it is not given the segment size.
    """

    def __init__(self, *, datagrams: bool = False) -> None:
        self._link = Netlink(NETFILTER)
        self.sock = self._link.sock
        try:
            self.sock.setsockopt(socket.SOL_SOCKET, _SO_RCVBUFFORCE, _BUFFER)
            self.sock.setsockopt(_SOL_NETLINK, _NO_ENOBUFS, 1)
            self.number = self._bind(_UNSEGMENTED)
            self.datagrams = self._bind(0) if datagrams else self.number
        except BaseException:
            self.close()
            raise
        self.sock.setblocking(False)

    def _bind(self, flags: int) -> int:
        for queue in _NUMBERS:
            try:
                self._set(queue, attribute(1, struct.pack(">BBH", 1, 0, socket.AF_INET)))
            except OSError as e:
                if e.errno not in (errno.EPERM, errno.EBUSY) or queue == _NUMBERS[-1]:
                    raise
            else:
                break
        self._set(queue, attribute(2, struct.pack(">IB", 0xFFFF, 2)), number(3, _MOST_PACKETS), number(5, flags), number(4, _UNSEGMENTED))
        return queue

    def _set(self, queue: int, *fields: bytes) -> None:
        self._link.change([(_CONFIG, REQUEST | ACK, _body(queue, *fields))], "a queue for packets")

    def take(self) -> list[Packet]:
        """Return the packets that have been queued since the last call."""
        out = []
        with contextlib.suppress(BlockingIOError):
            while message := self.sock.recv(1 << 17):
                head = data = b""
                for kind, value in attributes(message[20:]):
                    head, data = (value, data) if kind == 1 else (head, value) if kind == 10 else (head, data)
                if data:
                    out.append(Packet(int.from_bytes(head[:4], "big"), head[6] == 3, data))
        return out

    def judge(self, packet: Packet, verdict: int) -> None:
        """Issue the verdict for one packet."""
        self._send_verdict(_VERDICT, self.number, verdict, packet.id)

    def release(self, verdict: int) -> None:
        """Issue one verdict for all queued packets. Nothing else may read the queue meanwhile."""
        last: dict[int, int] = {}  # the kernel compares ids modulo 2^32, so no fixed id stands for all packets
        with contextlib.suppress(BlockingIOError):
            while message := self.sock.recv(32):
                kind, queue, packet = struct.unpack_from("=4xH", message)[0], *struct.unpack_from(">H4xI", message, 18)
                if kind == _PACKET:
                    last[queue] = packet
        for queue, packet in last.items():
            self._send_verdict(_VERDICT_BATCH, queue, verdict, packet)

    def _send_verdict(self, kind: int, queue: int, verdict: int, packet: int) -> None:
        self.sock.sendall(packed([(kind, REQUEST, _body(queue, attribute(2, struct.pack(">II", verdict, packet))))]))

    def close(self) -> None:
        """Close the queue, which drops the packets in it; idempotent."""
        self._link.close()


def _body(queue: int, *fields: bytes) -> bytes:
    return struct.pack(">BBH", 0, 0, queue) + b"".join(fields)


def way_in(table: nft.Table) -> Callable[[int], bytes]:
    """Create ``table``, and return the builder of the queueing expression that this kernel supports. Raises ``OSError``."""
    for way in (nft.queue, nft.old_queue):
        try:
            table.make([table.table(), table.chain("first"), table.rule("first", way(0))])
        except FileNotFoundError:  # a kernel without that expression
            if way is nft.old_queue:
                raise
        else:
            return way
    raise AssertionError
