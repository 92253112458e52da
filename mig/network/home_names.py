"""Poll for the abstract unix socket names and the ports that programs at home use, so that a cell can mirror them.

The cell's side is :mod:`mig.cell.resources.placeholders`. Polling is needed because the kernel reports neither a new binding at home nor
a guest's attempt to bind.
"""

from __future__ import annotations

import asyncio
import contextlib
import re
import socket
import struct
import time
from collections.abc import Callable, Container, Iterator

from mig.kernel.netlink import SOCK_DIAG, Netlink, attributes
from mig.messages.home import InUse
from mig.messages.migration import Taken
from mig.network.used_ports import PortUsage

MOST, MOST_PORTS = 256, 1024
"""The maximum number of names, and of ports for each protocol. Each costs the keeper a descriptor."""
_POLL_S, _SHARE = 0.2, 0.005
"""Seconds between polls, lengthened to stay within this share of a CPU."""
_BY_FAMILY = 20
_ESTABLISHED, _LISTEN = 1, 10
_SHOW_NAME, _NAME, _SHUTDOWN, _RCV_SHUTDOWN = 1, 0, 6, 1
_KERNELS = re.compile(rb"\0[0-9a-f]{5}")
"""The pattern of a name that the kernel has autobound for a client."""


def now(own: Callable[[str], Container[int]]) -> Taken:
    """Return the names and ports in use at home, except the guest's ``own`` ports of each protocol."""
    with contextlib.closing(PortUsage()) as census:
        tcp, udp = (_others(census, protocol, own(protocol)) for protocol in ("tcp", "udp"))
    return Taken(names=abstract()[:MOST], ports=tcp, datagrams=udp)


def abstract(pid: int = 0) -> list[tuple[bytes, int, bool, int]]:
    """Return the abstract names in the network namespace of ``pid`` (0: ours), as in :attr:`Taken.names`, those of services first."""
    with contextlib.suppress(FileNotFoundError), contextlib.closing(Netlink(SOCK_DIAG, pid)) as link:  # no such process, or no unix_diag
        return sorted(_names(link), key=lambda n: (not n[2], n))
    return []


def _others(census: PortUsage, protocol: str, own: Container[int]) -> list[tuple[str, int]]:
    return sorted(((a, port) for _, a, port in census.bound(protocol) if port not in own), key=lambda p: (p[1], p))[:MOST_PORTS]


async def follow(look: Callable[[], Taken], tell: Callable[[InUse], None], wanted: Callable[[], bool]) -> None:
    """Poll with ``look``, and pass the first result and each change to ``tell``, as long as ``wanted()`` is true."""
    last = None
    while wanted():
        began = time.thread_time()
        if (found := look()) != last:
            tell(InUse(taken=found))
            last = found
        await asyncio.sleep(max(_POLL_S, (time.thread_time() - began) / _SHARE))


def _names(link: Netlink) -> Iterator[tuple[bytes, int, bool, int]]:
    for _, m in link.dump(_BY_FAMILY, struct.pack("=B3xIII8x", socket.AF_UNIX, 0xFFFFFFFF, 0, _SHOW_NAME)):
        kind, state = m[1], m[2]
        if state == _ESTABLISHED and kind != socket.SOCK_DGRAM:  # an accepted connection has its listener's name
            continue
        found = dict(attributes(m[16:]))
        name, receives = found.get(_NAME, b""), not found.get(_SHUTDOWN, b"\0")[0] & _RCV_SHUTDOWN
        if name[:1] == b"\0" and (state == _LISTEN or not _KERNELS.fullmatch(name)):
            yield name, kind, state == _LISTEN or (kind == socket.SOCK_DGRAM and receives), int.from_bytes(m[4:8], "little")
