"""Poll for the abstract unix socket names, the ports and the IPC objects that programs at home use, so that a cell can mirror them.

The cell's side is :mod:`mig.cell.resources.placeholders`. Polling is needed because the kernel does not report a new binding at home.
"""

from __future__ import annotations

import asyncio
import contextlib
import dataclasses
import errno
import functools
import re
import socket
import struct
import time
from collections.abc import Callable, Container, Iterator

from mig.kernel import ipc
from mig.kernel.netlink import SOCK_DIAG, Netlink, attributes
from mig.messages.cell_network import InUse
from mig.messages.migration import Taken
from mig.network.shared_scan import SharedScan, last_beat
from mig.network.used_ports import PortUsage, bind_tcp
from mig.tasks import POLL_S, beat, poll

MOST, MOST_PORTS = 256, 1024
"""The maximum number of names, and of ports for each protocol. Each costs the keeper a descriptor."""
_SHARE = 0.005
"""The share of a CPU that the polls may take."""
_BOUND_AGE_S = 1.0 - POLL_S / 2
"""The age at which a search for ports that are only bound is repeated: at the beat one second after it."""
_TURN_S = 0.01
"""Seconds for which an agent waits for another's scan."""
_BY_FAMILY = 20
_ESTABLISHED, _LISTEN = 1, 10
_SHOW_NAME, _NAME, _SHUTDOWN, _RCV_SHUTDOWN = 1, 0, 6, 1
_UNNAMED = 24
"""Bytes of the description of a socket without a name, as most are."""
_KERNELS = re.compile(rb"\0[0-9a-f]{5}")
"""The pattern of a name that the kernel has autobound for a client."""


class Poller:
    """Finds the names, ports and IPC objects in use at home, except the guest's ``own`` ports of each protocol."""

    def __init__(self, own: Callable[[str], set[int]]) -> None:
        self._own = own
        self._scan, self._bound_scan = SharedScan("names"), SharedScan("bound")
        self._ours = set[int](), set[int]()
        """The guest's TCP and UDP ports at the last scan."""
        self._locks: list[tuple[str, int]] = []
        self._scans = 0

    def now(self) -> Taken:
        """Return them. While no port is only bound, such ports are looked for once a second, because that costs more than all the rest."""
        self._scans += 1
        found, (tcp, udp) = self._scan.run(self._everything), self._ours
        return dataclasses.replace(found, ports=_others(found.ports + self._locks, tcp), datagrams=_others(found.datagrams, udp))

    def _everything(self) -> Taken:
        """Return what is the same for all guests, and update the rest."""
        before, self._ours = self._ours, (self._own("tcp"), self._own("udp"))
        with contextlib.closing(PortUsage()) as census:
            udp, tcp = _listening(census, "udp"), _listening(census, "tcp")
            if self._locks or before[0] - self._ours[0] or not self._bound_scan.is_confirmed(time.monotonic() - _BOUND_AGE_S):
                bound = self._bound_scan.run(lambda: sorted((port, a, inode) for (_, a, port), inode in census.only_bound().items()))
                others = [place for place in bound if place[0] not in self._ours[0]]
                self._locks = [(a, port) for port, a, inode in others[:MOST_PORTS] if _is_exclusive(a, port, inode)]
        return Taken(names=abstract()[0][:MOST], ports=tcp, datagrams=udp, objects=ipc.objects(), queues=ipc.queues())

    def is_confirmed(self, since: float) -> bool:
        """Return whether some agent's scan after the monotonic time ``since`` shows that the last result of :meth:`now` still holds."""
        return (
            self._scan.is_confirmed(since)
            and self._bound_scan.is_confirmed(since if self._locks else time.monotonic() - _BOUND_AGE_S)
            and self._ours == (self._own("tcp"), self._own("udp"))
        )

    async def follow(self, look: Callable[[], Taken], tell: Callable[[InUse], None], wanted: Callable[[], bool]) -> None:
        """Poll with ``look``, which calls :meth:`now`, and pass the first result and each change to ``tell``, as long as ``wanted()``."""
        last, scans = None, -1

        def is_due() -> bool:
            return scans != self._scans or not self.is_confirmed(last_beat(POLL_S))  # a move's scan may have seen a change first

        while wanted():
            if is_due():
                began = time.thread_time()
                found, scans = look(), self._scans
                if found != last:
                    tell(InUse(taken=found))
                    last = found
                for _ in range(1, round((time.thread_time() - began) / _SHARE / POLL_S)):
                    await beat(POLL_S)
            await poll(lambda: is_due() or not wanted(), POLL_S)
            if self._scan.is_under_way(last_beat(POLL_S)):
                await asyncio.sleep(_TURN_S)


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


def _listening(census: PortUsage, protocol: str) -> list[tuple[str, int]]:
    return sorted(((a, port) for _, a, port in census.bound(protocol)), key=lambda p: (p[1], p))


def _others(places: list[tuple[str, int]], own: Container[int]) -> list[tuple[str, int]]:
    return [place for place in places if place[1] not in own][:MOST_PORTS]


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
