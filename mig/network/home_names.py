"""Poll for the abstract unix socket names and the ports that programs at home use, so that a cell can mirror them.

The cell's side is :mod:`mig.cell.resources.placeholders`. Polling is needed because the kernel does not report a new binding at home.
"""

from __future__ import annotations

import asyncio
import contextlib
import errno
import functools
import re
import socket
import struct
import time
from collections.abc import Callable, Container, Iterator

from mig.kernel.netlink import SOCK_DIAG, Netlink, attributes
from mig.messages.cell_network import InUse
from mig.messages.migration import Taken
from mig.network.used_ports import PortUsage, bind_tcp
from mig.tasks import POLL_S, next_beat

MOST, MOST_PORTS = 256, 1024
"""The maximum number of names, and of ports for each protocol. Each costs the keeper a descriptor."""
_SHARE = 0.005
"""The share of a CPU that the polls may take."""
_BOUND_POLL_S = 1.0
_BY_FAMILY = 20
_ESTABLISHED, _LISTEN = 1, 10
_SHOW_NAME, _NAME, _SHUTDOWN, _RCV_SHUTDOWN = 1, 0, 6, 1
_UNNAMED = 24
"""Bytes of the description of a socket without a name, as most are."""
_KERNELS = re.compile(rb"\0[0-9a-f]{5}")
"""The pattern of a name that the kernel has autobound for a client."""


class Poller:
    """Finds the names and ports in use at home, except the guest's ``own`` ports of each protocol."""

    def __init__(self, own: Callable[[str], Container[int]]) -> None:
        self._own, self._bound_due = own, 0.0

    def now(self) -> Taken:
        """Return them. While no port is only bound, such ports are looked for once a second, because that costs more than all the rest."""
        with contextlib.closing(PortUsage()) as census:
            ours, udp = self._own("tcp"), _others(census, "udp", self._own("udp"))
            tcp = _others(census, "tcp", ours)
            if time.monotonic() >= self._bound_due:
                bound = sorted((port, a, inode) for (_, a, port), inode in census.only_bound().items() if port not in ours)
                locks = [(a, port) for port, a, inode in bound[:MOST_PORTS] if _is_exclusive(a, port, inode)]
                tcp, self._bound_due = tcp + locks, 0.0 if locks else time.monotonic() + _BOUND_POLL_S
        return Taken(names=abstract()[0][:MOST], ports=tcp[:MOST_PORTS], datagrams=udp)


@functools.lru_cache(maxsize=2 * MOST_PORTS)
def _is_exclusive(address: str, port: int, inode: int) -> bool:
    """Return whether the socket ``inode`` keeps a program that sets SO_REUSEADDR from its port. sock_diag does not tell."""
    try:
        bind_tcp(address, port, reuse=True).close()
    except OSError as e:
        return e.errno == errno.EADDRINUSE
    return False


def abstract(pid: int = 0) -> tuple[list[tuple[bytes, int, bool, int]], dict[int, bytes]]:
    """Return the abstract names in the network namespace of ``pid`` (0: ours), as in :attr:`Taken.names`, those of services first.

    Also return the name of each socket that has one, by inode, in a cell also of connected sockets.
    """
    with contextlib.suppress(FileNotFoundError), contextlib.closing(Netlink(SOCK_DIAG, pid)) as link:  # no such process, or no unix_diag
        found = list(_names(link, connections=bool(pid)))
        return sorted((n for n, is_held in found if is_held), key=lambda n: (not n[2], n)), {n[3]: n[0] for n, _ in found}
    return [], {}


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
        await asyncio.sleep(next_beat(POLL_S, after_s=(time.thread_time() - began) / _SHARE))


def _names(link: Netlink, *, connections: bool) -> Iterator[tuple[tuple[bytes, int, bool, int], bool]]:
    for _, m in link.dump(_BY_FAMILY, struct.pack("=B3xIII8x", socket.AF_UNIX, 0xFFFFFFFF, 0, _SHOW_NAME), longer_than=_UNNAMED):
        kind, state = m[1], m[2]
        is_connection = state == _ESTABLISHED and kind != socket.SOCK_DGRAM  # an accepted one has its listener's name
        if is_connection and not connections:
            continue
        found = dict(attributes(m[16:]))
        name, receives = found.get(_NAME, b""), not found.get(_SHUTDOWN, b"\0")[0] & _RCV_SHUTDOWN
        if name[:1] == b"\0":
            answers, inode = state == _LISTEN or (kind == socket.SOCK_DGRAM and receives), int.from_bytes(m[4:8], "little")
            yield (name, kind, answers, inode), not is_connection and (state == _LISTEN or not _KERNELS.fullmatch(name))
