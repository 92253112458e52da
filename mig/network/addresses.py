"""Discover home's addresses, and the source address that it uses for each destination, so that a guest's cell can use the same.

Home may use policy routing with many tables, as VPNs do. The prefixes of all tables and rules divide the address space into regions that
home routes alike. So the kernel is asked, as the guest's user, for the route to one address of each region.
"""

from __future__ import annotations

import asyncio
import contextlib
import errno
import logging
import os
import socket
import struct
from collections.abc import Callable, Iterable, Iterator
from typing import NamedTuple

from mig.kernel.netlink import ROUTE, Netlink, attribute, attributes, connection
from mig.messages.migration import HomesNetwork
from mig.network import interfaces, main_table, socket_defaults

log = logging.getLogger(__name__)

_GET_ADDRESS, _GET_ROUTE, _GET_RULE = 22, 26, 34
_DESTINATION, _DEVICE, _SOURCE, _UID = 1, 4, 7, 25
_LINK_SCOPE = 253
_V4, _V6 = socket.AF_INET, socket.AF_INET6
_BITS: dict[int, int] = {_V4: 32, _V6: 128}
_NO_ROUTE = (errno.ENETUNREACH, errno.EHOSTUNREACH, errno.EACCES, errno.EINVAL, errno.EAGAIN)
"""The errors of a route lookup that finds no route, or one of type unreachable, prohibit, blackhole or throw."""
_MOST_PREFIXES = 20000
_MTU = 1500
_GROUPS = 0x1 | 0x10 | 0x40 | 0x80 | 0x100 | 0x400 | 1 << 18
"""The rtnetlink multicast groups for links, and for IPv4 and IPv6 addresses, routes and rules."""
_TOGETHER_S = 0.3


class Changes:
    """A monitor that reports changes of home's interfaces, addresses and routes."""

    def __init__(self, on_change: Callable[[], None]) -> None:
        """Start monitoring in the running loop. ``on_change`` is called once for each burst of changes."""
        self._on_change = on_change
        self._soon: asyncio.TimerHandle | None = None
        self._sock = connection(ROUTE)
        self._sock.bind((0, _GROUPS))
        self._sock.setblocking(False)
        self._loop = asyncio.get_running_loop()
        self._loop.add_reader(self._sock, self._changed)

    def _changed(self) -> None:
        with contextlib.suppress(OSError):  # all is read, or there was too much: either way it has changed
            while self._sock.recv(1 << 16):
                pass
        if self._soon is None:
            self._soon = self._loop.call_later(_TOGETHER_S, self._now)

    def _now(self) -> None:
        self._soon = None
        self._on_change()

    def close(self) -> None:
        """Stop monitoring; idempotent."""
        if self._soon is not None:
            self._soon.cancel()
        if self._sock.fileno() >= 0:
            self._loop.remove_reader(self._sock)
            self._sock.close()


class Prefix(NamedTuple):
    """An IPv4 or IPv6 prefix. In sorted order, each prefix follows those that contain it."""

    family: int
    first: int
    length: int

    @property
    def end(self) -> int:
        """The first address after the prefix."""
        return self.first + (1 << _BITS[self.family] - self.length)

    def has(self, other: Prefix) -> bool:
        """Return whether this prefix contains ``other``."""
        return self.family == other.family and self.first <= other.first and other.end <= self.end

    def packed(self, address: int) -> bytes:
        """Convert an address of this prefix's family to network byte order."""
        return address.to_bytes(_BITS[self.family] // 8, "big")

    def __str__(self) -> str:
        return f"{socket.inet_ntop(self.family, self.packed(self.first))}/{self.length}"


_LOCAL = [Prefix(_V4, 0, 8), Prefix(_V4, 127 << 24, 8), Prefix(_V6, 0, 80), Prefix(_V6, 0x3FA << 118, 10)]
_MULTICAST = [Prefix(_V4, 224 << 24, 3), Prefix(_V6, 0xFF << 120, 8)]
"""Prefixes that are never sampled: routes of unspecified, loopback, link-local and multicast addresses are not representative."""


def of_home(uid: int) -> HomesNetwork:
    """Describe home's current addresses and routes as this user sees them, without any ports."""
    with contextlib.closing(Netlink(ROUTE)) as link:
        known = {i.ifindex: i for i in interfaces.dump(link)}
        up = {ifindex: i for ifindex, i in known.items() if i.is_up}
        assigned = [a for a in _addresses(link) if a.ifindex in up or a.ifindex == 1]
        prefixes = sorted({*_prefixes(link)}, key=lambda p: p.length)
        if len(prefixes) > _MOST_PREFIXES:
            log.warning("home has %d routes: guests choose their source address by the %d widest", len(prefixes), _MOST_PREFIXES)
        routes = list(_routes(link, prefixes[:_MOST_PREFIXES], uid))
        loopback6 = os.path.exists("/proc/sys/net/ipv6") and _lookup(link, Prefix(socket.AF_INET6, 1, 128), 1, uid)[0] == "::1"
        addressed = [a.ifindex for a in assigned]
        defaults = [ifindex for prefix, _, ifindex in routes if not prefix.length]
        device = next((up[ifindex] for ifindex in (*defaults, *addressed) if ifindex in up), None)
        main_routes, has_all_routes = main_table.read(link, device.ifindex if device else 0)
    shown = sorted((i for i in known.values() if i.is_physical or i.ifindex in addressed or i == device), key=lambda i: i != device)
    return HomesNetwork(
        device=device.name if device else "eth0",
        mtu=min([_MTU, *(up[ifindex].mtu for _, _, ifindex in routes if ifindex in up)]),
        addresses=[a.address for a in assigned],
        broadcasts=sorted({a.last for a in assigned if a.last}),
        routes=[(str(prefix), source) for prefix, source in condensed((prefix, source) for prefix, source, _ in routes)],
        ports=(0, 0),
        loopback6=loopback6,
        interfaces=[(i.ifindex, i.name, i.mac) for i in shown[: interfaces.MOST]],
        subnets={a.address: (a.length, a.broadcast, up[a.ifindex].name) for a in assigned if a.ifindex in up},
        main_routes=main_routes,
        is_complete=has_all_routes and list(up.values()) == [device],
        sysctls=socket_defaults.read(),
    )


class _Address(NamedTuple):
    """An interface's address. ``last`` is the broadcast address of its subnet, and ``broadcast`` the configured one, if there are any."""

    address: str
    length: int
    last: str
    broadcast: str
    ifindex: int


def _addresses(link: Netlink) -> Iterator[_Address]:
    """Yield each externally usable address."""
    for _, body in link.dump(_GET_ADDRESS, bytes(8)):
        family, length, _, scope, ifindex = struct.unpack_from("=BBBBI", body)
        about = dict(attributes(body[8:]))
        if family in _BITS and scope < _LINK_SCOPE and (raw := about.get(2, about.get(1))):
            last = int.from_bytes(raw, "big") | (1 << 32 - length) - 1 if family == socket.AF_INET and length < 31 else 0
            implied, configured = (socket.inet_ntoa(a) if any(a) else "" for a in (last.to_bytes(4, "big"), about.get(4, b"")))
            yield _Address(socket.inet_ntop(family, raw), length, implied, configured, ifindex)


def _prefixes(link: Netlink) -> Iterator[Prefix]:
    """Yield the destination prefixes of all routes and routing rules, whose netlink messages have the same layout."""
    for kind in (_GET_ROUTE, _GET_RULE):
        for _, body in link.dump(kind, bytes(12)):
            family, length = body[:2]
            if family in _BITS:
                first = int.from_bytes(dict(attributes(body[12:])).get(_DESTINATION, b""), "big")
                yield Prefix(family, first >> _BITS[family] - length << _BITS[family] - length, length)


def samples(prefixes: Iterable[Prefix]) -> dict[Prefix, int]:
    """Pick for each prefix an address that lies in no longer prefix. Prefixes that longer ones cover completely are omitted."""
    found: dict[Prefix, int] = {}
    around: list[Prefix] = []
    given = {p for p in prefixes if not any(s.has(p) for s in _LOCAL)}
    for p in sorted({*given, *_LOCAL, *_MULTICAST}):
        while around and not around[-1].has(p):
            around.pop()
        if around and found[around[-1]] == p.first:
            found[around[-1]] = p.end
        found[p] = p.first
        around.append(p)
    return {p: address for p, address in found.items() if address < p.end and p in given}


def condensed(routes: Iterable[tuple[Prefix, str]]) -> Iterator[tuple[Prefix, str]]:
    """Drop from sorted routes those with the same source address as their enclosing route. The source "" means no route."""
    around: list[tuple[Prefix, str]] = []
    for p, source in routes:
        while around and not around[-1][0].has(p):
            around.pop()
        if source != (around[-1][1] if around else ""):
            around.append((p, source))
            yield p, source


def _routes(link: Netlink, prefixes: Iterable[Prefix], uid: int) -> Iterator[tuple[Prefix, str, int]]:
    """Yield each prefix in sorted order, with the source address and interface that home uses for it."""
    for p, address in samples(prefixes).items():
        yield p, *_lookup(link, p, address, uid)


def _lookup(link: Netlink, p: Prefix, address: int, uid: int) -> tuple[str, int]:
    """Source address and device for packets to this address; "" and 0 where there is no route that a guest could use."""
    head = struct.pack("=BB10x", p.family, _BITS[p.family])
    try:
        answer = link.ask(_GET_ROUTE, head + attribute(_DESTINATION, p.packed(address)) + attribute(_UID, struct.pack("=I", uid)))
    except OSError as e:
        if e.errno not in _NO_ROUTE:
            raise
        return "", 0
    about = dict(attributes(answer[12:]))
    source = socket.inet_ntop(p.family, about[_SOURCE]) if _SOURCE in about else ""
    return ("", 0) if source.startswith("fe80:") else (source, int.from_bytes(about.get(_DEVICE, b""), "little"))
