"""Make up for the datagrams that the kernel drops from home's queues when a firewall chain is removed."""

from __future__ import annotations

import contextlib
import socket
from collections.abc import Callable
from functools import partial

from mig import losses
from mig.network import datagrams, oversized
from mig.network.ports import about, transport
from mig.network.queue import Packet, Queue


def release(queue: Queue, verdict: int, doubt: Callable[[str], None]) -> None:
    """Release a queue, and send its dropped datagrams again. ``doubt`` takes the message about those that cannot be replaced."""
    lost: list[Packet] = []
    queue.release(verdict, partial(replace, lost))
    report(lost, doubt)


def replace(lost: list[Packet], packet: Packet) -> None:
    """Send a dropped packet again if it is a datagram, or else add that to ``lost``. TCP retransmits by itself."""
    protocol, at = transport(packet.data)
    if protocol == socket.IPPROTO_UDP:
        _, local, remote = about(packet)
        with contextlib.suppress(OSError):
            if packet.is_whole and not packet.leaves and not oversized.is_one(packet):
                datagrams.send_again(remote, local, packet.data[at + 8 :])
                return
        lost.append(packet)


def report(lost: list[Packet], doubt: Callable[[str], None]) -> None:
    """Give ``doubt`` the message about these datagrams of the guest, if there are any."""
    if lost:
        why = "a firewall chain at home was removed while they waited there"
        ports = ", ".join(map(str, sorted({about(packet)[1][1] for packet in lost})))
        doubt(f"{len(lost)} UDP packet(s) for port {ports} are lost: {why}; {losses.RUN_AGAIN}")
