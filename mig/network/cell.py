"""The network inside a cell: one device with home's addresses, and everything that is sent goes home, even to 127.0.0.1 and ::1.

So a guest finds home's local services, and itself, by way of home.  Only what arrives from there is delivered here.
"""

from __future__ import annotations

import contextlib
import fcntl
import logging
import os
import socket
import struct
from collections.abc import Iterator
from pathlib import Path

from mig.kernel import netlink
from mig.kernel.netlink import ACK, CREATE, EXCLUSIVE, REQUEST, ROUTE, Message, Netlink, attribute, attributes
from mig.messages.moving import HomesNetwork
from mig.network import loopback6
from mig.network.nft import Table
from mig.network.rules import CRIU

log = logging.getLogger(__name__)

TUN = "/dev/net/tun"
_TUNSETIFF, _TUNSETOFFLOAD = 0x400454CA, 0x400454D0
_DEVICE, _NO_HEADER, _VNET_HEADER = 0x1, 0x1000, 0x4000
_CHECKSUM, _TCP4, _TCP6 = 1, 2, 4
"""What the device leaves to home: checksums, and cutting what is sent into packets."""
_NEW_LINK, _GET_LINK, _NEW_ADDRESS, _DEL_ADDRESS, _GET_ADDRESS, _NEW_ROUTE, _DEL_ROUTE, _GET_ROUTE = 16, 18, 20, 21, 22, 24, 25, 26
_NEW_RULE, _DEL_RULE = 32, 33
_LINK_SCOPE = 253
_UP, _MULTICAST, _LOOPBACK = 1, 0x1000, 1
"""The second is switched off: the kernel would say something by itself."""
_HOME, _LOCAL = 100, 255
"""Tables of routes: to home, and of what is delivered here."""
_QUEUE = 10000
_NO_CAP_NET_ADMIN = "omdiscd may not make networks there (CAP_NET_ADMIN)"


def unable() -> str:
    """Why this node cannot give a cell a network; "" if it can."""
    with open("/proc/self/status") as f:
        capabilities = next(int(line.split()[1], 16) for line in f if line.startswith("CapEff:"))
    if not capabilities >> 12 & 1:
        return _NO_CAP_NET_ADMIN
    try:
        os.close(os.open(TUN, os.O_RDWR | os.O_CLOEXEC))
    except OSError as e:
        return f"{TUN}: {e.strerror}"
    try:
        table = Table(f"mig-try-{os.getpid()}")
    except OSError as e:
        return str(e.strerror)
    try:
        table.make([table.table()])
    except OSError as e:
        return f"packet rules: {e.strerror}"
    finally:
        table.close()
    return ""


def take(home: HomesNetwork | None) -> tuple[Namespace | None, str]:
    """The network of a cell, or why it has none."""
    if home is None:
        return None, "its home lends none"
    if why := unable():
        return None, why
    try:
        return Namespace(home), ""
    except OSError as e:
        log.warning("the guest has no network: %s", e)
        return None, e.strerror or str(e)


class Namespace:
    """A new network namespace with home's network; raises ``OSError``.

    ``fd``: the namespace, until :meth:`close`; ``device``: where its packets go and come, the caller's to close.
    """

    def __init__(self, home: HomesNetwork) -> None:
        with netlink.entered():
            self.device = _furnish(home)
            self.fd = os.open("/proc/thread-self/ns/net", os.O_RDONLY | os.O_CLOEXEC)

    def close(self) -> None:
        """Idempotent; who is in it stays."""
        if self.fd >= 0:
            os.close(self.fd)
            self.fd = -1


def _furnish(home: HomesNetwork) -> int:
    """Make the network of the namespace where we are; returns its device."""
    tun = os.open(TUN, os.O_RDWR | os.O_CLOEXEC)
    try:
        wanted = struct.pack("16sH22x", home.device.encode()[:15], _DEVICE | _NO_HEADER | _VNET_HEADER)
        # as the kernel has taken it: it is going to be a part of paths, too
        device = fcntl.ioctl(tun, _TUNSETIFF, wanted)[:16].rstrip(b"\0").decode()
        fcntl.ioctl(tun, _TUNSETOFFLOAD, _CHECKSUM | _TCP4 | _TCP6)
        _settings(home, device)
        link = Netlink(ROUTE)
        try:
            link.change(list(_tables(home, device)), "the network of a cell")
        finally:
            link.close()
    except BaseException:
        os.close(tun)
        raise
    return tun


def change(pid: int, home: HomesNetwork) -> None:
    """Give the cell of process ``pid`` what its home has now.  Raises ``OSError``."""
    with netlink.within(pid):
        link = Netlink(ROUTE)
        (name,) = (n for _, n in socket.if_nameindex() if n != "lo")
        _settings(home, name)
    try:
        device, had = _had(link)
        wanted = {_parsed(a) for a in home.addresses}
        old = [(_DEL_ADDRESS, REQUEST | ACK, _address(a, device)) for a in had - wanted]
        for message in [*old, *_routes_of(link)]:
            with contextlib.suppress(OSError):  # a route may have gone with its address
                link.change([message], "the network of a cell")
        new = [(_NEW_ADDRESS, REQUEST | ACK | CREATE, _address(a, device)) for a in sorted(wanted - had)]
        link.change([_link(device, _mtu(home)), *new, *_routes(home, device)], "the network of a cell")
    finally:
        link.close()


def _had(link: Netlink) -> tuple[int, set[tuple[int, bytes]]]:
    """The number of the device, and its addresses."""
    device, had = 0, set()
    for _, body in link.dump(_GET_ADDRESS, bytes(8)):
        family, _, _, scope, card = struct.unpack_from("=BBBBI", body)
        if card != _LOOPBACK and scope < _LINK_SCOPE:
            about = dict(attributes(body[8:]))
            device = card
            had.add((family, about.get(2, about.get(1, b""))))
    if not device:
        device = next(struct.unpack_from("=i", body, 4)[0] for _, body in link.dump(_GET_LINK, bytes(16)) if body[4] != _LOOPBACK)
    return device, had


def _routes_of(link: Netlink) -> Iterator[Message]:
    """What removes the ways home."""
    for _, body in link.dump(_GET_ROUTE, bytes(12)):
        if body[4] == _HOME:
            yield _DEL_ROUTE, REQUEST | ACK, body


def _settings(home: HomesNetwork, device: str) -> None:
    """Home's own addresses come in by the device, which the kernel takes for a forgery elsewhere."""
    v4, v6 = Path("/proc/sys/net/ipv4"), Path("/proc/sys/net/ipv6")
    values = {
        v4 / "conf" / device / "accept_local": 1, v4 / "conf" / device / "route_localnet": 1,
        v4 / "conf" / device / "rp_filter": 0, v4 / "conf/all/rp_filter": 0,
        v4 / "ip_local_port_range": "{} {}".format(*home.ports), v4 / "tcp_tw_reuse": 1,
        v4 / "ping_group_range": "0 2147483647",
        v6 / "conf" / device / "accept_ra": 0, v6 / "conf" / device / "accept_dad": 0,
        v6 / "conf" / device / "addr_gen_mode": 1, v6 / "conf" / device / "disable_ipv6": int(not _v6(home)),
    }  # fmt: skip
    for path, value in values.items():
        if v4 in path.parents or v6.exists():
            path.write_text(str(value))


def _v6(home: HomesNetwork) -> bool:
    return has_loopback6(home) or any(":" in a for a in home.addresses)


def has_loopback6(home: HomesNetwork) -> bool:
    """Whether ``::1`` is home's in a cell whose network is the present one: both have to have that address."""
    off = Path("/proc/sys/net/ipv6/conf/lo/disable_ipv6")
    return home.loopback6 and off.exists() and not int(off.read_text())


def _tables(home: HomesNetwork, name: str) -> Iterator[Message]:
    device = socket.if_nametoindex(name)
    yield _link(_LOOPBACK)
    yield _link(device, _mtu(home), attribute(13, struct.pack("=I", _QUEUE)))
    for a in home.addresses:
        yield _NEW_ADDRESS, REQUEST | ACK | CREATE, _address(_parsed(a), device)
    yield from _routes(home, device)
    if has_loopback6(home):
        yield from loopback6.routes(device)
        yield _rule(socket.AF_INET6, 1, loopback6.IN, attribute(3, name.encode() + b"\0"))
        yield _rule(socket.AF_INET6, 2, loopback6.OUT)
    for family in (socket.AF_INET, *([socket.AF_INET6] if _v6(home) else [])):
        yield _rule(family, 1, _LOCAL, attribute(3, name.encode() + b"\0"))
        yield _rule(family, 1, _LOCAL, attribute(10, struct.pack("=I", CRIU)))
        yield _rule(family, 2, _HOME)
        yield _rule(family, 10, _LOCAL)
        yield _rule(family, 0, _LOCAL, kind=_DEL_RULE)


def _address(address: tuple[int, bytes], device: int) -> bytes:
    family, raw = address
    head = struct.pack("=BBBBI", family, len(raw) * 8, 2 * (family == socket.AF_INET6), 0, device)  # known to be nobody else's
    return head + attribute(2, raw) + attribute(1, raw)


def _mtu(home: HomesNetwork) -> bytes:
    return attribute(4, struct.pack("=I", home.mtu))


def _routes(home: HomesNetwork, device: int) -> Iterator[Message]:
    for prefix, source in [*home.routes, *((f"{a}/{len(_parsed(a)[1]) * 8}", a) for a in home.addresses), ("127.0.0.0/8", "127.0.0.1")]:
        if source == "127.0.0.1" or source in home.addresses:
            yield _route(prefix, source, device)


def _parsed(address: str) -> tuple[int, bytes]:
    family = socket.AF_INET6 if ":" in address else socket.AF_INET
    return family, socket.inet_pton(family, address)


def _link(number: int, *fields: bytes) -> Message:
    return _NEW_LINK, REQUEST | ACK, struct.pack("=BxHiII", 0, 0, number, _UP, _UP | _MULTICAST) + b"".join(fields)


def _route(prefix: str, source: str, device: int) -> Message:
    to, _, size = prefix.partition("/")
    family, raw = _parsed(to)
    head = struct.pack("=8BI", family, int(size), 0, 0, _HOME, 4, 253 if family == socket.AF_INET else 0, 1, 0)
    about = attribute(1, raw) + attribute(4, struct.pack("=I", device)) + attribute(7, _parsed(source)[1])
    return _NEW_ROUTE, REQUEST | ACK | CREATE, head + about


def _rule(family: int, priority: int, table: int, *fields: bytes, kind: int = _NEW_RULE) -> Message:
    head = struct.pack("=8BI", family, 0, 0, 0, table, 0, 0, 1, 0)
    flags = CREATE | EXCLUSIVE if kind == _NEW_RULE else 0
    return kind, REQUEST | ACK | flags, head + attribute(6, struct.pack("=I", priority)) + b"".join(fields)
