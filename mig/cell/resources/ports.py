"""The ports of a guest in its cell: the keeper reports to home which are in use, and asks for more before the guest runs out of them.

Home's side is :mod:`mig.network.lease` and :mod:`mig.network.ports`.
"""

from __future__ import annotations

import asyncio
import collections
import contextlib
import logging
import time
from collections.abc import Awaitable, Callable, Collection
from pathlib import Path

from mig import timeouts
from mig.cell.resources.bindings import Bindings
from mig.kernel import netlink
from mig.messages import cell_network, home
from mig.messages.message import Message
from mig.messages.migration import HomesNetwork
from mig.network import groups, nft, portset
from mig.network.queue import ACCEPT, Queue, way_in
from mig.network.rules import SYN
from mig.network.used_ports import Bound, PortUsage, SocketCounts

log = logging.getLogger(__name__)

Tell = Callable[[Message], Awaitable[object]]

_POLL_S, _RECOUNT_S, _SHARE = 0.2, 1.0, 0.01
"""Seconds between polls of listening sockets, seconds between connection counts, and the CPU share above which both slow down."""
_BUSY_SHARE = 0.05
"""The CPU share for a guest that binds sockets all the time."""
_EVERY = 16
"""One in this many SYNs is held until the keeper has checked that enough ports are left."""
_MOST_LASTING = 32
"""The most ephemeral UDP ports that home reserves, each of which costs it some milliseconds."""
_TIME_WAIT_S = 60.0
_BEFORE_DEAF = -450
_TW_BUCKETS = Path("/proc/sys/net/ipv4/tcp_max_tw_buckets")


def wanted(used: int, *, connecting: bool) -> int:
    """Return how many ports to request for a guest that uses ``used``. A guest that is ``connecting`` gets more headroom."""
    return min(4 * used + 4 * _EVERY, max(12288, used + 2048)) if connecting else used + used // 16


class CellPorts:
    """Port accounting for the cell whose PID 1 is ``pid``. ``ignore`` has the inodes of the keeper's own sockets. Raises ``OSError``.

    ``has_tunnel`` tells whether the cell can exchange packets. Until then a closed socket leaves no connection behind.
    """

    def __init__(
        self, pid: int, lent: HomesNetwork, ignore: Collection[int], bindings: Bindings, tell: Tell, has_tunnel: Callable[[], bool]
    ) -> None:
        self._pid, self._lent, self._bindings, self._tell, self._has_tunnel = pid, lent, bindings, tell, has_tunnel
        self._names: list[tuple[bytes, int]] = []
        self._locks: list[tuple[str, int]] = []
        self._census, self._counts, self._ignore = PortUsage(pid, ignore), SocketCounts(pid), ignore
        self._pool = portset.of(lent.pool)
        self._parts = contextlib.ExitStack()
        self._bound: set[Bound] = set()
        self._unconnected: dict[int, float] = {}
        """When each ephemeral port of an unconnected UDP socket was first seen."""
        self._groups: list[str] = []
        self._counted = (0, 0)
        """Numbers of TCP and UDP sockets at the last report."""
        self._foreign = 0
        """Number of TCP sockets at the last report that had no ephemeral port."""
        self._dirty, self._lingering, self._wanted, self._recount = True, False, 0, 0.0
        self._samples: collections.deque[float] = collections.deque()
        """When the sampled SYNs of the last minute were sent."""
        self._answered = asyncio.Event()
        self._buckets = self._default_buckets = 0

    def change(self, lent: HomesNetwork) -> None:
        """Adopt the port pool in ``lent``, and abort the sockets on ports that home has revoked."""
        self._dirty |= lent.pool != self._lent.pool
        lost = [(protocol, address, port) for protocol, address, port in lent.lost]
        self._lent, self._pool = lent, portset.of(lent.pool)
        self._answered.set()
        for place in lost:
            self._census.abort(place)

    def who_has(self, protocol: str, local: tuple[str, int]) -> str:
        """Return the guest's bound address that receives traffic for ``local``, or "" if there is none."""
        bound = self._census.bound(protocol, connected=True)
        found = next((a for a in (local[0], "::" if ":" in local[0] else "0.0.0.0") if (protocol, a, local[1]) in bound), "")
        self._dirty |= bool(found)  # home keeps the port now, and must hear when it is closed
        return found

    async def report(self) -> None:
        """Report every change in the guest's ports and abstract socket names to home. Never returns."""
        while True:
            began = time.thread_time()
            self._limit_time_wait()
            self._bindings.look()
            news, spent_s = self._news(), time.thread_time() - began
            if self._bindings.names != self._names:
                self._names = self._bindings.names
                await self._tell(home.AbstractNames(names=self._names))
            if news is not None:
                self._recount = time.monotonic() + max(_RECOUNT_S, spent_s / _SHARE)
                await self._tell(news)
            await asyncio.sleep(rest := min(_POLL_S, spent_s / _BUSY_SHARE))
            await self._bindings.wait(max(_POLL_S, spent_s / _SHARE if news is None else 0) - rest, self._may_have_news)

    def has_sockets(self) -> bool:
        """Return whether the guest has a TCP or UDP socket with a port."""
        return sum(self._counts.read()) > len(self._ignore)

    def _may_have_news(self) -> bool:
        """Return whether there is anything to poll. Most guests use no ports, and should not pay for that."""
        is_pending = self._dirty or self._lingering or self._bound or self._groups or self._samples or self._buckets or self._wanted
        return bool(is_pending) or not self._counts.read() == self._counted == (0, len(self._ignore))

    def _news(self) -> cell_network.PortsUsed | None:
        counts = tcp, udp = self._counts.read()
        datagrams = self._census.bound("udp", connected=True) if udp else set()
        bound = (self._census.bound("tcp") if tcp else set()) | self._lasting(datagrams)
        bound |= {p for p in datagrams if self._groups or not self._pool >> p[2] & 1}
        joined = groups.joined(self._pid) if udp else []
        locks = self._bindings.ports(self._pool)
        self._dirty, self._groups, self._locks = self._dirty or (joined, locks) != (self._groups, self._locks), joined, locks
        connecting = bool(self._samples) and time.monotonic() < self._samples[-1] + _RECOUNT_S
        stale = counts != self._counted or self._lingering or self._wanted > wanted(max(counts), connecting=connecting)
        if not self._dirty and bound == self._bound and not (stale and time.monotonic() >= self._recount):
            return None
        may_have_closed = self._has_tunnel() and (self._dirty or self._lingering or bound != self._bound)
        connections = self._census.connections() if tcp or may_have_closed else []
        ports = set(connections)
        closed = {p for protocol, _, p in self._bound - bound if protocol == "tcp"}
        self._lingering = bool(ports) and (self._lingering or not closed.isdisjoint(ports))  # FIN_WAIT2 does not show in the counts
        own = sum(self._pool >> p & 1 for p in ports)
        self._dirty, self._bound, self._counted, self._foreign = False, bound, counts, max(0, tcp - own)
        self._wanted = wanted(max(own, 2 * sum(self._pool >> p[2] & 1 for p in datagrams)), connecting=connecting)
        return cell_network.PortsUsed(
            pool=self._lent.pool, wanted=self._wanted, bound=sorted(bound), groups=joined, locks=locks,
            tcp=portset.ranges(portset.of_ports(ports | {p for protocol, _, p in bound if protocol == "tcp"})),
            udp=portset.ranges(portset.of_ports(p for _, _, p in datagrams)),
        )  # fmt: skip

    def _lasting(self, datagrams: set[Bound]) -> set[Bound]:
        """Return the unconnected ones of these UDP endpoints whose ephemeral port has been in use for a while.

        The guest may have chosen such a port itself, for a server or as a lock. A query's socket is closed sooner.
        """
        leased = {p for p in datagrams if self._pool >> p[2] & 1}
        found, now = leased & self._census.bound("udp") if leased else leased, time.monotonic()
        ports = {port for _, _, port in found}
        self._unconnected = dict.fromkeys(ports, now) | {port: since for port, since in self._unconnected.items() if port in ports}
        oldest = sorted((since, port) for port, since in self._unconnected.items() if since <= now - _POLL_S)[:_MOST_LASTING]
        chosen = {port for _, port in oldest}
        return {p for p in found if p[2] in chosen}

    async def supply(self) -> None:
        """Ask home for more ports as the guest makes connections; does not return.  Raises ``OSError`` where this kernel cannot."""
        await self._ask_for_more()  # it may have begun before home took part
        queue = self._sample()
        loop, arrived = asyncio.get_running_loop(), asyncio.Event()
        loop.add_reader(queue.sock, arrived.set)
        self._parts.callback(loop.remove_reader, queue.sock)
        try:
            while await arrived.wait():
                packets = queue.take()
                self._samples.extend([time.monotonic()] * len(packets))
                self._limit_time_wait()
                loop.remove_reader(queue.sock)
                await self._ask_for_more()
                for packet in packets:
                    queue.judge(packet, ACCEPT)
                arrived.clear()
                loop.add_reader(queue.sock, arrived.set)
        finally:
            self._parts.close()  # a SYN must not wait for a reader that has ended

    def _sample(self) -> Queue:
        with netlink.within(self._pid):
            queue = self._parts.enter_context(contextlib.closing(Queue()))
            table = self._parts.enter_context(contextlib.closing(nft.Table("mig-ports")))
        put = way_in(table)
        table.make([table.chain("out", nft.OUTPUT, _BEFORE_DEAF), table.rule("out", *SYN, *nft.every(_EVERY), put(queue.number))])
        return queue

    async def _ask_for_more(self) -> None:
        used, have = self._counts.read()[0] - self._foreign, self._pool.bit_count()
        count = wanted(used, connecting=True)
        if count > have and count > self._wanted * 9 // 8:
            self._wanted = count
            self._answered.clear()
            await self._tell(cell_network.PortsWanted(count=count))
            if 2 * used + 2 * _EVERY > have:
                try:
                    await asyncio.wait_for(self._answered.wait(), timeouts.ASKED())
                except TimeoutError:
                    log.warning("home does not answer a request for more ports")

    def _limit_time_wait(self) -> None:
        """Limit TIME_WAIT sockets to a quarter of the free ports while the guest connects fast enough to run out of ports.

        A TIME_WAIT socket holds its port for at least a second, and for a minute if the peer sends no timestamps.
        """
        while self._samples and self._samples[0] < time.monotonic() - _TIME_WAIT_S:
            self._samples.popleft()
        if not self._samples and not self._buckets:
            return
        room = max(1, (self._pool.bit_count() - self._counted[0] + self._foreign) // 4)
        buckets = room if len(self._samples) * _EVERY > room else 0
        if buckets != self._buckets:
            with netlink.within(self._pid):
                self._default_buckets = self._default_buckets or int(_TW_BUCKETS.read_text())
                _TW_BUCKETS.write_text(str(buckets or self._default_buckets))
            self._buckets = buckets

    def close(self) -> None:
        """Remove the SYN sampling and close the diagnostic sockets. Idempotent."""
        self._parts.close()
        self._census.close()
        self._counts.close()
