"""Make up for the datagrams that the kernel drops from home's queues when a firewall chain is removed."""

from __future__ import annotations

import contextlib
import os
import socket
from collections.abc import Callable, Iterable, Mapping
from functools import partial

from mig import losses, paths
from mig.network import datagrams, oversized
from mig.network.ports import about, outdated_syns, transport
from mig.network.queue import Packet, Queue

_REPORT_S = 10.0
"""How long after a datagram's loss its port may be reserved, if a guest had bound it by then."""


def release(queue: Queue, verdict: int, doubt: Callable[[str], None]) -> None:
    """Release a queue without repeated SYNs, and send its dropped datagrams again. ``doubt`` takes the message about any that are lost."""
    lost: list[Packet] = []
    queue.release(verdict, partial(replace, lost), outdated_syns)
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
        doubt(_describe(f"{len(lost)} UDP packet(s)", _ports(lost)))


def publish(lost: list[Packet]) -> None:
    """Note the ports of these datagrams for all agents, because any guest may have just bound them. Raises ``OSError``."""
    for port in _ports(lost):
        paths.LOST_DATAGRAMS.mkdir(mode=0o700, exist_ok=True)
        (paths.LOST_DATAGRAMS / str(port)).touch()


def published(reserved_at: Mapping[int, float]) -> list[str]:
    """Return the message, if any, for a guest whose UDP ports were first reserved at these wall-clock times. Raises ``OSError``."""
    names = os.listdir(paths.LOST_DATAGRAMS) if reserved_at and paths.LOST_DATAGRAMS.exists() else ()
    own = reserved_at.keys() & map(int, names)
    ports = [port for port in own if (paths.LOST_DATAGRAMS / str(port)).stat().st_mtime > reserved_at[port] - _REPORT_S]
    return [_describe("the first UDP packets", ports)] if ports else []


def _ports(lost: list[Packet]) -> set[int]:
    return {about(packet)[1][1] for packet in lost}


def _describe(what: str, ports: Iterable[int]) -> str:
    why = "a firewall chain at home was removed while they waited there"
    return f"{what} for port {', '.join(map(str, sorted(ports)))} are lost: {why}; {losses.RUN_AGAIN}"
