"""Port reservations at home for a remote guest. Marked placeholder sockets keep others from the ports and identify them to the rules."""

from __future__ import annotations

import contextlib
import ctypes
import errno
import logging
import socket
import struct
import time
from collections.abc import Callable, Collection, Container, Iterable
from typing import NamedTuple

from mig.kernel import libc
from mig.network import sockets
from mig.network.queue import Packet
from mig.network.rules import of_port
from mig.network.sender import Sender
from mig.network.used_ports import Bound, bind_tcp
from mig.os_errors import shortage

log = logging.getLogger(__name__)

Local = tuple[str, int]
_SO_ATTACH_FILTER, _BPF_RET = 26, 6
_SYN, _SYN_ACK = 0x02, 0x12
_EXTENSIONS = (socket.IPPROTO_HOPOPTS, socket.IPPROTO_ROUTING, socket.IPPROTO_FRAGMENT, socket.IPPROTO_DSTOPTS)


class Question(NamedTuple):
    """A query whether the guest has a socket at this protocol, address and port."""

    protocol: str
    local: Local


class Endpoint(NamedTuple):
    """A reserved endpoint, and whether the guest listens there."""

    protocol: str
    address: Local
    listens: bool


def transport(packet: bytes) -> tuple[int, int]:
    """Return an IP packet's transport protocol, and the offset of that protocol's header."""
    if packet[0] >> 4 != 6:
        return packet[9], (packet[0] & 15) * 4
    protocol, at = packet[6], 40
    while protocol in _EXTENSIONS and at + 8 <= len(packet):
        protocol, at = packet[at], at + 8 + (0 if protocol == socket.IPPROTO_FRAGMENT else 8 * packet[at + 1])
    return protocol, at


def about(packet: Packet) -> tuple[str, Local, Local]:
    """Return a packet's protocol, local endpoint and remote endpoint."""
    data = packet.data
    family, size, at = (socket.AF_INET6, 16, 8) if data[0] >> 4 == 6 else (socket.AF_INET, 4, 12)
    number, head = transport(data)
    protocol = "tcp" if number == socket.IPPROTO_TCP else "udp"
    source = socket.inet_ntop(family, data[at : at + size]), int.from_bytes(data[head : head + 2], "big")
    to = socket.inet_ntop(family, data[at + size : at + 2 * size]), int.from_bytes(data[head + 2 : head + 4], "big")
    return (protocol, source, to) if packet.leaves else (protocol, to, source)


def outdated_syns(packets: Iterable[Packet]) -> list[Packet]:
    """Return those of these queued packets that are a SYN which a later one repeats.

    A restored client answers the SYN-ACKs for its original's SYNs with resets, because of their timestamps. With several of them in
    flight, a late reset can end the handshake that succeeds.
    """
    latest: dict[tuple[str, Local, Local], Packet] = {}
    outdated = []
    for packet in packets:
        protocol, at = transport(packet.data)
        if protocol == socket.IPPROTO_TCP and packet.data[at + 13 : at + 14] and packet.data[at + 13] & _SYN_ACK == _SYN:
            if (earlier := latest.get(connection := about(packet))) is not None:
                outdated.append(earlier)
            latest[connection] = packet
    return outdated


class ReservedPorts:
    """The placeholder sockets that reserve one guest's ports. ``sender`` returns the identity that home's firewall sees for them."""

    def __init__(self, sender: Callable[[], Sender]) -> None:
        self._sender = sender
        self.mark = 0
        """The socket mark by which the packet rules recognize the placeholders."""
        self.udp_since: dict[int, float] = {}
        """The wall-clock time at which each UDP port that the guest has opened in a cell was first reserved."""
        self._all: dict[Endpoint, socket.socket] = {}
        self._freed: list[Endpoint] = []
        self._locks: dict[Local, socket.socket] = {}
        """The TCP ports that the guest has only bound, unless it has another placeholder there."""
        self._in_use: set[int] = set()
        """The ports of the placeholders that receive nothing, if the guest's last report had them or it has connected since."""

    def __len__(self) -> int:
        return len(self._all)

    def adopt(self, s: sockets.Inet) -> None:
        """Take ownership of a socket that the guest had at home, as the placeholder for its port."""
        listens = s.protocol == "tcp" and s.state == sockets.LISTEN
        if s.protocol == "tcp" and s.state != sockets.CLOSE and not listens:
            s.silence()
            with contextlib.suppress(OSError):  # a port at which it has accepted connections is kept by who listens there
                s.sock.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
                s.sock.bind(s.local)
        if listens:
            with contextlib.suppress(PermissionError):  # SO_LOCK_FILTER
                _never_accept(s.sock)
        self._keep(Endpoint(s.protocol, s.local, listens), s.sock)

    def _keep(self, place: Endpoint, s: socket.socket) -> None:
        if place.listens or place.protocol == "udp":
            # also one that is not needed: the guest's frozen original is the same socket, and lives on for a while
            s.setsockopt(socket.SOL_SOCKET, socket.SO_MARK, self.mark)
        if not place.address[1] or place in self._all:
            s.close()
            return
        self._all[place] = s

    def disconnect(self, port: int) -> None:
        """Make the placeholders at this UDP port match datagrams from all senders. An adopted one still has the guest's peer of then."""
        for place, s in list(self._all.items()):
            if place.protocol != "udp" or place.address[1] != port or sockets.last_peer(s) is None:
                continue
            name = self._all.pop(place).getsockname()
            try:
                libc.disconnect(s.fileno())
                if not s.getsockname()[1]:  # the kernel releases a port that it has chosen
                    s.bind(name)
            except OSError as e:
                log.warning("UDP port %d is no longer reserved for the guest: %s", port, e)
                s.close()
            else:
                self._keep(place._replace(address=sockets.plain_address(s.getsockname())), s)

    def take(self, protocol: str, local: Local, *, listens: bool) -> bool:
        """Reserve a port that the guest has opened on its host; return whether it was free at home."""
        try:
            self._take(Endpoint(protocol, local, listens))
        except OSError as e:
            log.warning("%s port %d is bound on the guest's host, but cannot be bound at home: %s", protocol.upper(), local[1], e.strerror)
            return False
        if protocol == "tcp" and not listens:
            self._in_use.add(local[1])  # a short connection is in no report
        return True

    def _take(self, place: Endpoint) -> None:
        if place in self._all or (not _receives(place) and self._has_wildcard(place)):
            return
        tcp, v6 = place.protocol == "tcp", ":" in place.address[0]
        for local in [local for local in self._locks if tcp and local[1] == place.address[1]]:
            self._locks.pop(local).close()
        if tcp and place.listens:
            self._release_unlistened({place.address[1]})  # the guest may have bound the socket at home
        kind = socket.AF_INET6 if v6 else socket.AF_INET, socket.SOCK_STREAM if tcp else socket.SOCK_DGRAM, 0
        s = self._sender().sockets(kind)[0] if place.listens or not tcp else socket.socket(*kind)
        try:
            if tcp:
                s.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
            if v6:
                s.setsockopt(socket.IPPROTO_IPV6, socket.IPV6_V6ONLY, 1)
            s.setsockopt(socket.SOL_SOCKET, socket.SO_MARK, self.mark if place.listens or not tcp else 0)  # before a packet can find it
            s.bind(place.address)
            if tcp and place.listens:
                _never_accept(s)
                s.listen(1)
        except OSError:
            s.close()
            raise
        self._keep(place, s)
        if not tcp:
            self.udp_since.setdefault(place.address[1], time.time())

    def _has_wildcard(self, place: Endpoint) -> bool:
        """Return whether the same kind of placeholder has this port at a wildcard address that includes that of ``place``."""
        address, port = place.address
        candidates = (place._replace(address=(wildcard, port)) for wildcard in ("0.0.0.0", "::"))
        return any(p in self._all and _wildcard(address) in _addresses(p, self._all[p]) for p in candidates)

    def lock(self, wanted: Collection[Local]) -> list[Local]:
        """Reserve exactly these TCP ports that the guest has only bound. Return those that another program has."""
        for local in self._locks.keys() - wanted:
            self._locks.pop(local).close()
        kept, refused = {p.address[1] for p in self._all if p.protocol == "tcp"} if wanted else (), []
        for local in (local for local in wanted if local not in self._locks and local[1] not in kept):
            try:
                self._locks[local] = _lock(*local)
            except OSError as e:
                refused += [local] * (e.errno == errno.EADDRINUSE)
        return refused

    def own(self, protocol: str) -> set[int]:
        """Return the ports of all placeholders."""
        return {p.address[1] for p in self._all if p.protocol == protocol} | {port for _, port in self._locks if protocol == "tcp"}

    def release(self, busy: dict[str, int]) -> None:
        """Release the ports that the guest has closed. ``busy`` is the bit set of those that it uses, by protocol."""
        closed = {(protocol, port) for protocol, ports in busy.items() for port in self.ports(protocol) if not ports >> port & 1}
        for place in [p for p in self._all if (p.protocol, p.address[1]) in closed]:
            self._all.pop(place).close()

    def release_unused(self, used: int) -> None:
        """Release the TCP ports of closed clients and locks. ``used`` is the bit set of the ports that the guest reports.

        A port that was never reported stays reserved, because reports omit sockets that are only bound and allow reuse.
        """
        before, self._in_use = self._in_use, {p.address[1] for p in self._all if not _receives(p) and used >> p.address[1] & 1}
        self._release_unlistened(before - self._in_use)

    def _release_unlistened(self, ports: Container[int]) -> None:
        for place in [p for p in self._all if not _receives(p) and p.address[1] in ports]:
            self._all.pop(place).close()

    def have(self, place: Bound, bound: Container[Bound]) -> bool:
        """Reserve ``place``, one of the guest's bindings ``bound``; return False if another program at home has it."""
        protocol, address, port = place
        if self.gets(Question(protocol, (address, port))):
            return True
        for last in (False, True):
            try:
                self._take(Endpoint(protocol, (address, port), True))
            except OSError as e:
                if shortage(e):  # the next review tries again
                    raise
                if e.errno != errno.EADDRINUSE:
                    log.warning("%s port %d is not reserved for the guest: %s", protocol.upper(), port, e)
                    break
                # the guest may have bound the port anew at another address
                ours = [(p, s) for p, s in self._all.items() if (p.protocol, p.address[1]) == (protocol, port)]
                stale = [p for p, s in ours if any((protocol, a, port) not in bound for a in _addresses(p, s))]
                if last or not stale:
                    return False
                for p in stale:
                    self._all.pop(p).close()
            else:
                break
        return True

    def gets(self, question: Question) -> bool:
        """Return whether a packet to this endpoint would reach a placeholder socket."""
        return bool(self.sockets(question))

    def sockets(self, question: Question) -> list[socket.socket]:
        """Return the placeholder sockets that a packet to this endpoint may reach."""
        protocol, (address, port) = question
        wanted = {address, _wildcard(address)}
        here = ((p, s) for p, s in self._all.items() if p.address[1] == port and p.protocol == protocol and _receives(p))
        return [s for p, s in here if not wanted.isdisjoint(_addresses(p, s))]

    def ports(self, protocol: str) -> set[int]:
        """Return the ports at which the guest accepts connections or datagrams."""
        return {p.address[1] for p in self._all if p.protocol == protocol and (p.listens or protocol == "udp")}

    def shared(self) -> set[int]:
        """Return the UDP ports that other programs may have too."""
        return {p.address[1] for p, s in self._all.items() if p.protocol == "udp" and _is_shareable(p, s)}

    def keys(self) -> list[bytes]:
        """Return the guest's receiving ports as keys for the packet rules."""
        return sorted(of_port(protocol, port) for protocol in ("tcp", "udp") for port in self.ports(protocol))

    def listed(self) -> list[str]:
        """Return the guest's receiving ports as text, for users and other nodes."""
        return [f"{protocol} {port}" for protocol in ("tcp", "udp") for port in sorted(self.ports(protocol))]

    def alone(self) -> list[str]:
        """List the endpoints that belong exclusively to the guest, for :attr:`HomesNetwork.kept`.

        Another program may have the same port at another address or in IPv6, or may share it with the guest.
        """
        return sorted({where for p, s in self._all.items() if (p.listens or p.protocol == "udp") for where in _alone(p, s)})

    def wanted_keys(self) -> list[bytes]:
        """Return :meth:`keys`, and those of the receiving ports that :meth:`take_again` has yet to reserve."""
        return sorted({of_port(p.protocol, p.address[1]) for p in (*self._all, *self._freed) if _receives(p)})

    def free(self) -> None:
        """Release all ports. :meth:`take_again` undoes this."""
        places = [*(p._replace(address=(a, p.address[1])) for p, s in self._all.items() for a in _addresses(p, s)), *self._freed]
        self.close()
        self._freed = places

    def take_again(self) -> bool:
        """Reserve the freed ports again after an aborted move home; return whether all receiving ports are reserved.

        A dying copy of the guest may still hold some, so retry on False.
        """
        left, self._freed = self._freed, []
        for p in left:
            try:
                self._take(p)
            except OSError as e:
                if p.listens or p.protocol == "udp":
                    self._freed.append(p)
                else:  # often one at which it has accepted connections, and where it still listens
                    log.info("%s port %d is not reserved: %s", p.protocol.upper(), p.address[1], e.strerror)
        return not self._freed

    def close(self) -> None:
        """Release all ports; idempotent."""
        for s in self._all.values():
            s.close()
        self._all.clear()
        self.lock(())
        self._freed, self._in_use = [], set()


def _never_accept(listener: socket.socket) -> None:
    """Make a placeholder drop the SYNs that reach it, so that their clients repeat them.

    The packet rules let a SYN pass if they find an earlier connection of the same endpoints in TIME_WAIT. The SYN ends that state.
    """
    drop_all = ctypes.create_string_buffer(struct.pack("HBBI", _BPF_RET, 0, 0, 0))
    listener.setsockopt(socket.SOL_SOCKET, _SO_ATTACH_FILTER, struct.pack("HP", 1, ctypes.addressof(drop_all)))


def _lock(address: str, port: int) -> socket.socket:
    with contextlib.suppress(OSError):
        return bind_tcp(address, port, reuse=False)
    return bind_tcp(address, port, reuse=True)  # connections in TIME_WAIT are no conflict


def _wildcard(address: str) -> str:
    return "::" if ":" in address else "0.0.0.0"


def _receives(place: Endpoint) -> bool:
    return place.listens or place.protocol == "udp"


def _addresses(place: Endpoint, s: socket.socket) -> list[str]:
    """Return the addresses to which a placeholder is bound, one for each family that it serves."""
    both = place.address[0] == "::" and not s.getsockopt(socket.IPPROTO_IPV6, socket.IPV6_V6ONLY)
    return ["0.0.0.0", "::"] if both else [place.address[0]]


def _is_shareable(place: Endpoint, s: socket.socket) -> bool:
    options = (socket.SO_REUSEPORT, socket.SO_REUSEADDR) if place.protocol == "udp" else (socket.SO_REUSEPORT,)
    return any(s.getsockopt(socket.SOL_SOCKET, option) for option in options)


def _alone(place: Endpoint, s: socket.socket) -> list[str]:
    """Return a placeholder's entries for :meth:`ReservedPorts.alone`: none if the port is shareable, and for IPv6 only loopback."""
    protocol, (_, port), _ = place
    shared = _is_shareable(place, s)
    named = {"0.0.0.0": "", "::": "::1:", "::1": "::1:"}
    return [] if shared else [f"{protocol} {named.get(a, a + ':')}{port}" for a in _addresses(place, s) if a in named or ":" not in a]
