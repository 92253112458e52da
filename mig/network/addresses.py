"""Home's addresses, and from which of them it reaches what: a guest's cell gets the same."""

from __future__ import annotations

import asyncio
import contextlib
import ipaddress
import itertools
import socket
import struct
from collections.abc import Callable, Iterator

from mig.kernel.netlink import ROUTE, Netlink, attributes, connection
from mig.messages.moving import HomesNetwork

_GET_LINK, _GET_ADDRESS, _GET_ROUTE = 18, 22, 26
_MAIN, _UNICAST = 254, 1
_LINK_SCOPE = 253
_LOOPBACK, _UP = 8, 1
_ANYWHERE: dict[int, str] = {socket.AF_INET: "192.0.2.1", socket.AF_INET6: "2001:db8::1"}
"""Addresses kept for documentation: a connection of UDP to one sends nothing, but the kernel chooses the way."""
_MOST_ROUTES = 256
_MTU = 1500
_GROUPS = 0x1 | 0x10 | 0x40 | 0x100 | 0x400
"""Links, and addresses and routes of IPv4 and IPv6."""
_TOGETHER_S = 0.3


class Changes:
    """Tells that home's addresses or ways have changed."""

    def __init__(self, tell: Callable[[], None]) -> None:
        """In the running loop.  ``tell`` is called once for what changes together."""
        self._tell = tell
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
        self._tell()

    def close(self) -> None:
        """Idempotent."""
        if self._soon is not None:
            self._soon.cancel()
        if self._sock.fileno() >= 0:
            self._loop.remove_reader(self._sock)
            self._sock.close()


def of_home(ports: tuple[int, int], kept: list[str]) -> HomesNetwork:
    """As it is now; ``ports``: the first and last from which the guest connects; ``kept``: those that home has for it."""
    link = Netlink(ROUTE)
    try:
        cards = {number: (name, mtu) for number, name, mtu in _cards(link)}
        addresses = [a for a, card in _addresses(link) if card in cards]
        routes = list(itertools.islice(_routes(link), _MOST_ROUTES))
    finally:
        link.close()
    via = {card for _, _, card in routes if card in cards}
    device = next((cards[card][0] for prefix, _, card in routes if prefix.endswith("/0") and card in cards), "eth0")
    return HomesNetwork(
        device=device,
        mtu=min([_MTU, *(cards[card][1] for card in via)]),
        addresses=addresses,
        routes=[(prefix, source) for prefix, source, _ in routes],
        ports=ports,
        kept=kept,
        loopback6=_source(socket.AF_INET6, "::1/128") == "::1",
    )


def _cards(link: Netlink) -> Iterator[tuple[int, str, int]]:
    """Number, name and largest packet of each that is up; not the loopback device."""
    for _, body in link.dump(_GET_LINK, bytes(16)):
        _, _, number, flags, _ = struct.unpack_from("=BxHiII", body)
        about = dict(attributes(body[16:]))
        if flags & _UP and not flags & _LOOPBACK:
            yield number, about[3].rstrip(b"\0").decode(), int.from_bytes(about[4], "little")


def _addresses(link: Netlink) -> Iterator[tuple[str, int]]:
    """Each address that others can use, and the number of its device."""
    for _, body in link.dump(_GET_ADDRESS, bytes(8)):
        family, _, _, scope, card = struct.unpack_from("=BBBBI", body)
        about = dict(attributes(body[8:]))
        if family in _ANYWHERE and scope < _LINK_SCOPE and (raw := about.get(2, about.get(1))):
            yield socket.inet_ntop(family, raw), card


def _routes(link: Netlink) -> Iterator[tuple[str, str, int]]:
    """Where a packet can go: the prefix, the address from which it goes there, and the device."""
    for _, body in link.dump(_GET_ROUTE, bytes(12)):
        family, size, _, _, table, _, _, kind = struct.unpack_from("=8B", body)
        if family not in _ANYWHERE or table != _MAIN or kind != _UNICAST:
            continue
        about = dict(attributes(body[12:]))
        raw = about.get(1, bytes(4 if family == socket.AF_INET else 16))
        prefix = f"{socket.inet_ntop(family, raw)}/{size}"
        source = socket.inet_ntop(family, about[7]) if 7 in about else _source(family, prefix)
        if source and not ipaddress.ip_address(source).is_link_local:
            yield prefix, source, int.from_bytes(about.get(4, b""), "little")


def _source(family: int, prefix: str) -> str:
    """From which address home would speak to this network; "" for none."""
    network = ipaddress.ip_network(prefix)
    to = str(network[1]) if 0 < network.prefixlen < network.max_prefixlen else str(network[0]) if network.prefixlen else _ANYWHERE[family]
    with contextlib.suppress(OSError), socket.socket(family, socket.SOCK_DGRAM) as s:
        s.connect((to, 9))
        return str(s.getsockname()[0])
    return ""
