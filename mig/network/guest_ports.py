"""Keep home's ports for one guest in step with its keeper's reports: the lease of ephemeral ports, and the ports that the guest has
bound.
"""

from __future__ import annotations

import contextlib
import dataclasses
import errno
import socket
import time
from collections.abc import Callable, Collection, Iterable
from pathlib import Path

from mig.messages.cell_network import PortsUsed
from mig.messages.migration import HomesNetwork
from mig.network import portset, socket_defaults
from mig.network.groups import Memberships
from mig.network.home_names import MOST
from mig.network.lease import Lease
from mig.network.ports import Local, ReservedPorts
from mig.network.rules import PROTOCOLS, Connection
from mig.network.sender import Sender
from mig.network.used_ports import Bound, PortUsage

_CONFLICT_S = 2.0
"""Seconds for which another program must hold a port before the guest loses it, because other guests release closed ports late."""
_AT_ONCE = 8
"""The most ports that one review reserves, at some milliseconds each. A packet for any other port makes home reserve it at once."""


class GuestPorts:
    """The leased and reserved ports of one guest at its home.

    Leases are files in ``directory``. ``root`` says whether the guest may have privileged ports. ``tell`` reports a failure to the user,
    and ``doubt`` one that puts the guest's result in doubt.
    """

    def __init__(
        self, directory: Path, sender: Callable[[], Sender], root: bool, tell: Callable[[str], None], doubt: Callable[[str], None]
    ) -> None:
        self._directory, self._tell, self._doubt = directory, tell, doubt
        self._is_root, self._first_port = root, socket_defaults.first_unprivileged_port()
        self.kept = ReservedPorts(sender)
        self._lease: Lease | None = None
        self._wanted = 0
        self._unread: PortsUsed | None = None
        """The keeper's last report, until the ports that it omits have been released."""
        self._bound: set[Bound] = set()
        self._missing: dict[Bound, float | None] = {}
        """The guest's bindings that home has not reserved yet, each with the time since which another program is known to hold it."""
        self._lost: set[Bound] = set()
        self._locks: set[Local] = set()
        """The TCP ports that the guest has only bound."""
        self._refused: set[int] = set()
        self._has_dropped = False
        self._private_ports: set[tuple[str, int]] = set()
        self._private_addresses: set[str] = set()
        """The ports and addresses that exist only inside the guest's cell; see :class:`HomesNetwork`."""
        self._groups = Memberships(tell)

    def open(self) -> None:
        """Take the lease; idempotent.  Raises ``OSError``."""
        self._lease = self._lease or Lease(self._directory)

    @property
    def held(self) -> int:
        """The set of leased ports."""
        return self._lease.held if self._lease is not None else 0

    def may_use(self, port: int) -> bool:
        """Return whether the guest's user may bind this port."""
        return self._is_root or port >= self._first_port

    def added_to(self, network: HomesNetwork) -> HomesNetwork:
        """Return ``network`` with this guest's ports filled in, as its cell needs it."""
        assert self._lease is not None
        self._first_port = network.sysctls.get(socket_defaults.PORT_START, self._first_port)
        return dataclasses.replace(
            network, ports=self._lease.base, pool=portset.ranges(self._lease.lent), kept=self.kept.alone(), lost=sorted(self._lost),
            private_ports=sorted(self._private_ports), private_addresses=sorted(self._private_addresses), shared=sorted(self.kept.shared()),
        )  # fmt: skip

    def adjust(self, wanted: int | None = None) -> None:
        """Grow or shrink the lease. ``wanted`` is the number of ports that the guest needs, if that has changed."""
        self._wanted = self._wanted if wanted is None else wanted
        if self._lease is not None:
            self._lease.adjust(self._wanted)

    def arrived(self, at_home: Iterable[Connection] | None) -> None:
        """Reset the state after the guest has moved to another cell.

        If it came home, ``at_home`` lists its connections, and all other leased ports are released.
        """
        self._unread, self._bound, self._missing, self._lost = None, set(), {}, set()
        self._groups.have(())
        if at_home is not None:
            self._unlock()
        if at_home is not None and self._lease is not None:
            self._wanted = 0
            self._lease.recall(0)
            self._lease.release(portset.of_ports(c.local[1] for c in at_home))

    def reserve(self, bound: Collection[Bound], addresses: Iterable[str]) -> None:
        """Reserve exactly the ``bound`` ports of a stored guest. Ports and addresses that home cannot provide become private to its
        cell.
        """
        self.kept.close()
        self._private_addresses = {a for a in addresses if not _is_ours(a)}
        here = [place for place in bound if place[1] not in self._private_addresses]
        self._private_ports = {(p[0], p[2]) for p in here if not (self.may_use(p[2]) and self.kept.have(p, bound))}
        self.kept.release({name: portset.of_ports(p[2] for p in here if (name, p[2]) not in self._private_ports) for name in PROTOCOLS})
        for protocol, port in sorted(self._private_ports):
            self._tell(f"another program has its {protocol.upper()} port {port}: only its own processes can reach it there")

    def on_exit(self) -> None:
        """Release the locks of the exited guest, and report the conflicts that are still open."""
        self._unlock()
        self.kept.release({"udp": 0})
        self._report_shared(set())
        self._missing = {}

    def _report_shared(self, still_bound: set[Bound]) -> None:
        """Warn of each port that the guest has closed while another program had it, too soon to be aborted."""
        for protocol, port in sorted({(p[0], p[2]) for p, since in self._missing.items() if since is not None and p not in still_bound}):
            what = f"a program at home or another guest had its {protocol.upper()} port {port} too"
            self._tell(f"{what}: clients reached that one, and the two did not exclude each other. Start it again with another port")

    def report_dropped(self, port: int) -> None:
        """Warn, once, that the guest's datagrams are dropped because it cannot have their source port at home."""
        if not self._has_dropped:
            self._has_dropped = True
            what = f"home dropped the datagrams from its UDP port {port}, which it cannot bind there"
            self._tell(f"{what}. Start it again with another port")

    def _unlock(self) -> None:
        """Release the ports that the guest had only bound, because it has exited or holds them at home itself."""
        self._locks = set()
        self.kept.lock(())

    def reported(self, report: PortsUsed) -> None:
        """Note a report for the next :meth:`review`."""
        self._unread, self._wanted = report, report.wanted
        self._bound = {(protocol, a, port) for protocol, a, port in report.bound if self.may_use(port)}
        self._bound = {p for p in self._bound if (p[0], p[2]) not in self._private_ports and p[1] not in self._private_addresses}
        self._locks = {(a, port) for a, port in report.locks[:MOST] if self.may_use(port) and 0 < port < 1 << 16}
        self._locks = {p for p in self._locks if ("tcp", p[1]) not in self._private_ports}
        self._groups.have(report.groups)
        self._lost &= self._bound
        self._report_shared(self._bound)
        self._missing = {place: self._missing.get(place) for place in sorted(self._bound - self._lost)}

    def is_settled(self) -> bool:
        """Return whether :meth:`review` has nothing to do."""
        return self._unread is None and not (self._locks or self._missing) and self._lease is not None and self._lease.fits(self._wanted)

    def review(self, *, release: bool, keep: bool) -> None:
        """Act on the keeper's last report: release closed ports, adjust the lease, and reserve newly bound ports.

        ``release`` says that no other cell has an earlier version of the lease, and ``keep`` that home's rules for the guest exist.
        """
        assert self._lease is not None
        if (report := self._unread) is not None:
            self._unread = None
            busy = {"tcp": portset.of(report.tcp), "udp": portset.of(report.udp)}
            self.kept.release(busy)
            self.kept.release_unused(busy["tcp"] | portset.of_ports(port for _, port in self._locks))
            if release and portset.of(report.pool) == self._lease.lent:
                self._lease.release(busy["tcp"] | busy["udp"])
        self.adjust()
        for port in {port for _, port in self.kept.lock(self._locks)} - self._refused:
            self._refused.add(port)
            if self.held >> port & 1 and not _is_bound("tcp", port):  # the cell's kernel may have chosen it, unaware of a connection here
                continue
            what = f"it has bound TCP port {port}, and so has a program at home or another guest"
            self._doubt(f"{what}: the two did not exclude each other; run it at home (mosrun -h)")
        if keep:
            self._keep_missing()

    def _keep_missing(self) -> None:
        before = len(self.kept)
        for place, since in list(self._missing.items()):
            if len(self.kept) >= before + _AT_ONCE:
                break
            if self.kept.have(place, self._bound):
                del self._missing[place]
            elif place[0] == "udp" and self.held >> place[2] & 1 and not _is_bound("udp", place[2]):
                del self._missing[place]  # a connected socket has it here, which the cell's kernel could not know when it chose the port
            elif since is None:
                self._missing[place] = time.monotonic()
            elif time.monotonic() > since + _CONFLICT_S:
                del self._missing[place]
                self._lost.add(place)
                protocol, address, port = place
                self._tell(
                    f"another program at home has its {protocol.upper()} port {port} at {address}, and clients reach that one: its own "
                    "socket is aborted. Start it again with another port"
                )

    def close(self) -> None:
        """Release all ports and multicast groups; idempotent."""
        self.kept.close()
        self._groups.have(())
        if self._lease is not None:
            self._lease.close()


def _is_bound(protocol: str, port: int) -> bool:
    """Return whether an unconnected socket has ``port``. A TCP socket that does not listen is found only since Linux 6.8."""
    with contextlib.closing(PortUsage()) as census:
        return any(place[2] == port for place in (*census.bound(protocol), *(census.only_bound() if protocol == "tcp" else ())))


def _is_ours(address: str) -> bool:
    """Return whether ``address`` is local, so that a socket can be bound to it."""
    with socket.socket(socket.AF_INET6 if ":" in address else socket.AF_INET, socket.SOCK_DGRAM) as s:
        try:
            s.bind((address, 0))
        except OSError as e:
            return e.errno != errno.EADDRNOTAVAIL
    return True
