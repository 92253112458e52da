"""The gossip's UDP sockets: a unicast socket on one address or the wildcard, and a multicast socket on the chosen interfaces."""

from __future__ import annotations

import asyncio
import errno
import logging
import socket
import struct
from collections.abc import Callable, Iterator
from typing import Any, NamedTuple

from mig.config import Config
from omdiscd.gossip.addresses import Interface

log = logging.getLogger(__name__)

_IP_MULTICAST_IF = 32
_IP_ADD_MEMBERSHIP = 35
_IP_MULTICAST_ALL = 49
_IPV6_MULTICAST_ALL = 29
_BUFFER = 1 << 20
"""Receive buffer size in bytes, large enough that a daemon starved of CPU for a second loses no datagrams."""
_BATCH = 64
"""Datagrams read in one pass of the event loop. With only one, replies would queue up in a busy daemon until their probes time out."""
_MAX_DATAGRAM = 65535

Received = Callable[[bytes, tuple[Any, ...], bool], None]


class Binding(NamedTuple):
    """The binding of one socket pair: the local or wildcard address, the multicast group ("" for none) and the group's interfaces."""

    addr: str
    group: str
    interfaces: list[str]


def wildcard_bindings(config: Config, interfaces: list[Interface]) -> list[Binding]:
    """Return wildcard bindings for IPv4 and IPv6 on all the given interfaces."""
    v4, v6 = [c.name for c in interfaces if c.v4], [c.name for c in interfaces if c.v6]
    return [Binding("0.0.0.0", config.multicast, v4), Binding("::", config.multicast6, v6)]


class GossipSockets:
    """The unicast and multicast sockets of one address family. If bound to a specific address, they must be recreated when it changes."""

    def __init__(self, wire: Binding, port: int, received: Received) -> None:
        addr, self.group, self.interfaces = wire.addr, wire.group, list(wire.interfaces)
        self.addr, self.port, self._received = addr, port, received
        self.v6 = ":" in addr
        self._family = socket.AF_INET6 if self.v6 else socket.AF_INET
        self._listening: list[socket.socket] = []
        self._sock: socket.socket | None = None
        self._member: socket.socket | None = None

    def open(self) -> None:
        """Bind, and join the multicast group. Raises ``OSError`` if the port is in use or the address is not local."""
        s = self._new()
        s.bind((self.addr, self.port))
        self._sock = s
        self._listen(s)
        if self.group:
            self._join(s)

    def close(self) -> None:
        """Close both sockets."""
        while self._listening:
            with self._listening.pop() as s:
                asyncio.get_running_loop().remove_reader(s)

    def drain(self) -> None:
        """Deliver the unicast datagrams that have arrived."""
        if self._sock in self._listening:
            self._receive(self._sock)

    def send(self, datagram: bytes, to: tuple[str, int]) -> None:
        """Send a datagram to one address. Raises ``OSError``."""
        assert self._sock is not None
        self._sock.sendto(datagram, to)

    def send_to_group(self, datagram: bytes, interface: str) -> None:
        """Send a datagram to the multicast group on one interface. Raises ``OSError``."""
        assert self._sock is not None
        index = socket.if_nametoindex(interface)
        if self.v6:
            self._sock.setsockopt(socket.IPPROTO_IPV6, socket.IPV6_MULTICAST_IF, index)
        else:
            self._sock.setsockopt(socket.IPPROTO_IP, _IP_MULTICAST_IF, struct.pack("@4s4si", b"\0" * 4, b"\0" * 4, index))
        self._sock.sendto(datagram, (self.group, self.port))

    def follow(self, interfaces: list[str]) -> Iterator[tuple[str, OSError | None]]:
        """Use exactly ``interfaces`` for multicast from now on. Yield (name, None) for each newly joined one, and (name, error) for each
        failure.
        """
        self.interfaces = [name for name in self.interfaces if name in interfaces]
        for name in interfaces if self._member is not None else ():
            assert self._member is not None
            try:
                self._add(self._member, name)
            except OSError as e:
                if e.errno != errno.EADDRINUSE:  # EADDRINUSE: already a member, the usual case
                    yield name, e
                continue
            if name not in self.interfaces:
                self.interfaces.append(name)
            yield name, None

    def _new(self) -> socket.socket:
        s = socket.socket(self._family, socket.SOCK_DGRAM | socket.SOCK_CLOEXEC | socket.SOCK_NONBLOCK)
        s.setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, _BUFFER)
        if self.v6:
            s.setsockopt(socket.IPPROTO_IPV6, socket.IPV6_V6ONLY, 1)
        # otherwise this socket would also receive multicast for other programs' memberships
        if self.v6:
            s.setsockopt(socket.IPPROTO_IPV6, _IPV6_MULTICAST_ALL, 0)
        else:
            s.setsockopt(socket.IPPROTO_IP, _IP_MULTICAST_ALL, 0)
        return s

    def _join(self, sender: socket.socket) -> None:
        m = self._new()
        m.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)  # several nodes on one machine, as in tests
        # A wildcard bind conflicts with the group's unless both set SO_REUSEADDR. Clear it afterwards, so that nobody else can bind the
        # port.
        sender.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
        m.bind((self.group, self.port))
        sender.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 0)
        self._member = m
        joined = []
        for name in self.interfaces:
            try:
                self._add(m, name)
                joined.append(name)
            except OSError as e:
                log.warning("no multicast on %s: %s", name, e.strerror)
        self.interfaces = joined
        if self.v6:
            sender.setsockopt(socket.IPPROTO_IPV6, socket.IPV6_MULTICAST_HOPS, 1)
        else:
            sender.setsockopt(socket.IPPROTO_IP, socket.IP_MULTICAST_TTL, 1)
        self._listen(m)

    def _add(self, m: socket.socket, interface: str) -> None:
        index = socket.if_nametoindex(interface)
        group = socket.inet_pton(self._family, self.group)
        if self.v6:
            m.setsockopt(socket.IPPROTO_IPV6, socket.IPV6_JOIN_GROUP, group + struct.pack("@I", index))
        else:
            m.setsockopt(socket.IPPROTO_IP, _IP_ADD_MEMBERSHIP, struct.pack("@4s4si", group, b"\0" * 4, index))

    def _listen(self, s: socket.socket) -> None:
        asyncio.get_running_loop().add_reader(s, self._receive, s)
        self._listening.append(s)

    def _receive(self, s: socket.socket) -> None:
        for _ in range(_BATCH):
            try:
                data, source = s.recvfrom(_MAX_DATAGRAM)
            except BlockingIOError:
                return
            except OSError as e:
                log.debug("UDP: %s", e)  # ICMP port unreachable of a peer that is down: its silence tells the same
                continue
            try:
                self._received(data, source, s is self._member)
            except Exception:
                log.exception("a datagram from %s could not be handled", source[0])
