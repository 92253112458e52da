"""Make up for the datagrams that the kernel drops from home's queues when a firewall chain is removed."""

from __future__ import annotations

import contextlib
import socket
from collections.abc import Callable

from mig import losses
from mig.network import datagrams, oversized
from mig.network.ports import about, transport
from mig.network.queue import Packet, Queue


def release(queue: Queue, verdict: int, doubt: Callable[[str], None]) -> None:
    """Release a queue, and send its dropped datagrams again. ``doubt`` takes the message about those that cannot be replaced."""
    lost: list[int] = []

    def replace(packet: Packet) -> None:
        protocol, at = transport(packet.data)
        if protocol == socket.IPPROTO_UDP:
            _, local, remote = about(packet)
            with contextlib.suppress(OSError):
                if packet.is_whole and not oversized.is_one(packet):
                    datagrams.send_again(remote, local, packet.data[at + 8 :])
                    return
            lost.append(local[1])

    queue.release(verdict, replace)
    if lost:
        why = "a firewall chain at home was removed while they waited for its move"
        ports = ", ".join(map(str, sorted(set(lost))))
        doubt(f"{len(lost)} UDP packet(s) for port {ports} are lost: {why}; {losses.RUN_AGAIN}")
