"""A netfilter queue, in which packets wait until they get a verdict."""

from __future__ import annotations

import contextlib
import errno
import socket
import struct
from collections.abc import Callable, Iterator
from dataclasses import dataclass
from pathlib import Path

from mig.kernel.netlink import ACK, ERROR, NETFILTER, REQUEST, Netlink, attribute, attributes, number, packed
from mig.network import nft
from mig.network.sockets import Memory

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
_HEADER, _PAYLOAD, _TRUNCATED, _INFO, _COALESCED = 1, 10, 13, 14, 2
"""Attributes of a queued packet, and a flag in ``_INFO``."""


@dataclass(frozen=True)
class Packet:
    """A queued packet. ``leaves`` says whether it is outgoing."""

    id: int
    leaves: bool
    data: bytes
    is_whole: bool = True
    """False if ``data`` is truncated, or several segments."""


class Queue:
    """A netfilter queue with the first free ``number``, in which large segments stay whole. Raises ``OSError`` without kernel support.

    With ``datagrams``, the same socket also reads a second queue, whose number is in that attribute. There the kernel splits what
    UDP_SEGMENT or UDP_GRO has joined, which a reader could not do because it is not given the segment size.
    """

    def __init__(self, *, datagrams: bool = False) -> None:
        self._link = Netlink(NETFILTER)
        self.sock = self._link.sock
        self._passed: dict[int, Packet] = {}  # since the last take()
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

    def take(self, replace: Callable[[Packet], None] = lambda _: None) -> list[Packet]:
        """Return the packets that have been queued since the last call.

        ``replace`` is called with each that :meth:`judge` has let pass since then, but that the kernel had dropped; see :meth:`release`.
        """
        out, passed, self._passed = [], self._passed, {}
        with contextlib.suppress(BlockingIOError):
            while message := self.sock.recv(1 << 17):
                kind, sequence = struct.unpack_from("=4xH2xI", message)
                if kind == ERROR and sequence in passed:
                    replace(passed[sequence])
                elif (packet := _parse(message)).data:
                    out.append(packet)
        return out

    def judge(self, packet: Packet, verdict: int) -> None:
        """Issue the verdict for one packet."""
        self._send_verdict(_VERDICT, self.number, verdict, packet.id)
        if verdict != DROP:
            self._passed[packet.id] = packet

    def release(
        self, verdict: int, replace: Callable[[Packet], None] = lambda _: None,
        unwanted: Callable[[list[Packet]], list[Packet]] = lambda _: [],
    ) -> None:  # fmt: skip
        """Issue one verdict for all queued packets, and drop the ``unwanted`` ones. Nothing else may read the queue meanwhile.

        The kernel empties all queues whenever any base chain of any firewall is removed. ``replace`` is first called with each packet
        that was dropped in this way, except in the queue for streams, which TCP retransmits.
        """
        last: dict[int, int] = {}  # the kernel compares ids modulo 2^32, so no fixed id stands for all packets
        seen: list[Packet] = []
        buffer = memoryview(bytearray(1 << 17))
        with contextlib.suppress(BlockingIOError):
            while size := self.sock.recv_into(buffer):
                kind, queue, packet = struct.unpack_from("=4xH", buffer)[0], *struct.unpack_from(">H4xI", buffer, 18)
                if kind == _PACKET:
                    last[queue] = packet
                    seen += [_parse(bytes(buffer[:size]))] if queue == self.datagrams and verdict != DROP else []
        while seen and (dropped := self._dropped(seen)):
            self._send_verdict(_VERDICT_BATCH, self.datagrams, DROP, dropped[-1].id)  # if the count was wrong, none may arrive twice
            for one in dropped:
                replace(one)
            seen = seen[len(dropped) :]
        for one in unwanted(seen):
            self._send_verdict(_VERDICT, self.datagrams, DROP, one.id)
        for queue, packet in last.items():
            self._send_verdict(_VERDICT_BATCH, queue, verdict, packet)

    def _dropped(self, seen: list[Packet]) -> list[Packet]:
        """Return those of ``seen`` that are older than all that the kernel still holds."""
        return [p for count, _, newest in self._counters() for p in seen if (newest - p.id) % (1 << 32) >= count]

    def overflow(self) -> int:
        """Return how many packets the kernel has dropped because the queue for datagrams, or the socket's buffer, was full."""
        return sum(dropped for _, dropped, _ in self._counters())

    def waiting(self) -> int:
        """Return the bytes that the kernel charges for all unread packets, or 0 if the queue for datagrams is empty."""
        return Memory.of(self.sock).unread if any(count for count, _, _ in self._counters()) else 0

    def _counters(self) -> Iterator[tuple[int, int, int]]:
        """Yield the length, the overflow and the newest id of the queue for datagrams, if the kernel lists it."""
        for line in Path("/proc/thread-self/net/netfilter/nfnetlink_queue").read_bytes().splitlines():
            queue, _, count, _, _, queue_full, buffer_full, newest, *_ = map(int, line.split())
            if queue == self.datagrams:
                yield count, queue_full + buffer_full, newest

    def _send_verdict(self, kind: int, queue: int, verdict: int, packet: int) -> None:
        body = _body(queue, attribute(2, struct.pack(">II", verdict, packet)))
        self.sock.sendall(packed([(kind, REQUEST, body)], first=packet))  # an error names the packet by this sequence number

    def close(self) -> None:
        """Close the queue, which drops the packets in it; idempotent."""
        self._link.close()


def _parse(message: bytes) -> Packet:
    fields = dict(attributes(message[20:]))
    head, flags = fields.get(_HEADER, bytes(7)), int.from_bytes(fields.get(_INFO, b""), "big")
    is_whole = _TRUNCATED not in fields and not flags & _COALESCED
    return Packet(int.from_bytes(head[:4], "big"), head[6:7] == b"\3", fields.get(_PAYLOAD, b""), is_whole)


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
