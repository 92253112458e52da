"""A cell's network namespace: one TAP or TUN device with home's addresses, through which all traffic goes home, even to 127.0.0.1 and ::1.

A guest thus reaches home's local services through home. :mod:`mig.network.cell_rules` and :mod:`mig.network.own_datagrams` keep
its traffic to itself in the cell.
"""

from __future__ import annotations

import contextlib
import dataclasses
import fcntl
import logging
import os
import secrets
import socket
import struct
from collections.abc import Iterator
from pathlib import Path

from mig.errors import CannotMove
from mig.kernel import netlink
from mig.kernel.fullio import write_all
from mig.kernel.netlink import ACK, CREATE, EXCLUSIVE, REQUEST, ROUTE, Message, Netlink, attribute, attributes
from mig.messages.migration import HomesNetwork
from mig.network import interfaces, loopback6, main_table, own_datagrams, portset, socket_defaults
from mig.network.interfaces import TUN
from mig.network.nft import Table
from mig.network.rules import CRIU

log = logging.getLogger(__name__)

_TUNSETOFFLOAD = 0x400454D0
_CHECKSUM, _TCP4, _TCP6 = 1, 2, 4
"""The TUN offload flags: checksums and TCP segmentation are left to home."""
_NEW_LINK, _NEW_ADDRESS, _DEL_ADDRESS, _GET_ADDRESS, _NEW_ROUTE, _DEL_ROUTE = 16, 20, 21, 22, 24, 25
_NEW_RULE, _DEL_RULE = 32, 33
_LINK_SCOPE = 253
_REPLACE, _UNICAST, _BROADCAST, _UNREACHABLE = 0x100, 1, 3, 7
_AT_ONCE = 64
"""The number of netlink messages sent in one batch, whose acknowledgments are sure to fit into the socket's buffer."""
_UP, _NOARP, _MULTICAST, _LOOPBACK = 1, 0x80, 0x1000, 1
"""Interface flags, and the loopback interface's index. Multicast is turned off, or the kernel would send packets of its own."""
_NODAD, _NOPREFIXROUTE, _ONLINK = 2, 0x200, 4
_GATEWAY = socket.inet_aton("192.0.0.8")
"""IPv4's dummy address. Without a gateway, each peer of a TAP device takes an entry in the neighbour table, which all namespaces share."""
_HOME, _LOCAL = 100, 255
"""The routing tables for traffic to home and for local delivery."""
TO_HOME = 4
"""The priority of the routing rules that send packets home. Lower ones are for local delivery (:mod:`mig.network.cell_rules`)."""
QUEUE = 30000
"""The number of packets that may wait in the TUN device."""
_NO_CAP_NET_ADMIN = "omdiscd may not create networks there (CAP_NET_ADMIN)"
_has_rules = False
"""Whether this process has found nf_tables to work."""
_spare: tuple[Namespace, HomesNetwork] | None = None
"""The namespace of :func:`make_spare`, and the network that it reproduces."""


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
    global _has_rules
    if _has_rules:
        return ""
    try:
        table = Table(f"mig-try-{secrets.token_hex(8)}")
    except OSError as e:
        return str(e.strerror)
    try:
        table.make([table.table()])
    except OSError as e:
        return f"packet rules: {e.strerror}"
    finally:
        table.discard()
    _has_rules = True
    return ""


def take(home: HomesNetwork | None) -> tuple[Namespace | None, str]:
    """Create a cell's network namespace; return it, or None and the reason. Raises :class:`CannotMove` if the guest requires it."""
    if home is None:
        return None, "its home lends none"
    try:
        if not (why := unable()):
            return _take_spare(home) or Namespace(home), ""
    except OSError as e:
        log.warning("the guest has no network: %s", e)
        why = e.strerror or str(e)
    if home.required:
        reason = f"its home's firewall has rules by user or cgroup, and there it would have the host's network ({why}): choose another node"
        raise CannotMove("the destination cannot give it its home's network", reasons=[reason])
    return None, why


def make_spare(home: HomesNetwork | None) -> None:
    """Create a namespace now, which the next :func:`take` returns if home's network is still the same."""
    global _spare
    if home is not None and _spare is None:
        with contextlib.suppress(OSError):  # take() tries again, and reports the error
            _spare = Namespace(home), home


def spare_descriptors() -> set[int]:
    """Return the descriptors that :func:`make_spare` holds."""
    return set() if _spare is None else {_spare[0].fd, _spare[0].device}


def _take_spare(home: HomesNetwork) -> Namespace | None:
    """Return the spare, with the guest's ephemeral ports. Destroy it if anything else differs."""
    global _spare
    if _spare is None:
        return None
    (namespace, was), _spare = _spare, None
    with contextlib.ExitStack() as unless_used:
        unless_used.callback(os.close, namespace.device)
        unless_used.callback(namespace.close)
        if dataclasses.replace(was, ports=home.ports, pool=home.pool) != home:
            return None
        if was != home:
            with netlink.entered(namespace.fd):
                _ports(home)
        unless_used.pop_all()
    return namespace


class Namespace:
    """A new network namespace that reproduces home's network. Raises ``OSError``.

    ``fd`` refers to the namespace until :meth:`close`. ``device`` is its TUN descriptor, which the caller must close.
    """

    def __init__(self, home: HomesNetwork) -> None:
        with netlink.entered():
            self.device = _configure(home)
            self.fd = os.open("/proc/thread-self/ns/net", os.O_RDONLY | os.O_CLOEXEC)

    def close(self) -> None:
        """Close the namespace's descriptor; idempotent. Processes in the namespace are not affected."""
        if self.fd >= 0:
            os.close(self.fd)
            self.fd = -1


def _configure(home: HomesNetwork) -> int:
    """Configure the current network namespace like home's, and return its TUN descriptor."""
    tun = os.open(TUN, os.O_RDWR | os.O_CLOEXEC)
    try:
        others = {name: (ifindex, name, mac) for ifindex, name, mac in home.interfaces[: interfaces.MOST]}
        # Use the name as the kernel accepted it, because it becomes part of /proc paths.
        device = interfaces.attach(tun, *others.pop(home.device, (0, home.device, "")))
        for other in others.values():
            interfaces.add_placeholder(*other)
        fcntl.ioctl(tun, _TUNSETOFFLOAD, _CHECKSUM | _TCP4 | _TCP6)
        _settings(home, device)
        socket_defaults.write(home.sysctls)
        _ports(home)
        with contextlib.closing(Netlink(ROUTE)) as link:
            _apply(link, list(_tables(home, device)))
            main_table.write(link, socket.if_nametoindex(device), [], home.main_routes)
        own_datagrams.install(home)
    except BaseException:
        os.close(tun)
        raise
    return tun


def _apply(link: Netlink, messages: list[Message]) -> None:
    for at in range(0, len(messages), _AT_ONCE):
        link.change(messages[at : at + _AT_ONCE], "the network of a cell")


def change(pid: int, was: HomesNetwork, home: HomesNetwork) -> None:
    """Update the cell of process ``pid`` from home's old network ``was`` to ``home``. Raises ``OSError``.

    Addresses and routes that remain are never absent in between.
    """
    with netlink.within(pid):
        if home.pool != was.pool:
            _ports(home)
        own_datagrams.update(was, home)
        if all(getattr(home, key) == getattr(was, key) for key in ("addresses", "routes", "mtu", "broadcasts", "subnets", "main_routes")):
            return
        device, name = interfaces.tunnel()[:2]
        _settings(home, name)
        rules = list(_rules(socket.AF_INET6, name)) if _v6(home) and not _v6(was) else []
        wanted, link = _addresses(home, device), Netlink(ROUTE)
    with contextlib.closing(link):
        had, routes = _had(link, device), _routes(home, device)
        new = [message for key, message in wanted.items() if key not in had]
        _apply(link, [_link(device, _mtu(home)), *new, *routes.values()])
        _apply(link, [_broadcast(a, device) for a in home.broadcasts])
        gone = [(_DEL_ROUTE, REQUEST | ACK, route[2]) for key, route in _routes(was, device).items() if key not in routes]
        gone += [(_DEL_ROUTE, REQUEST | ACK, _broadcast(a, device)[2]) for a in was.broadcasts if a not in home.broadcasts]
        for message in [*rules, *gone, *((_DEL_ADDRESS, REQUEST | ACK, body) for key, body in had.items() if key not in wanted)]:
            with contextlib.suppress(FileExistsError, FileNotFoundError, ProcessLookupError):  # it is so already
                _apply(link, [message])
        main_table.write(link, device, was.main_routes, home.main_routes)


def _ports(home: HomesNetwork) -> None:
    """Restrict the kernel's ephemeral ports to those that home has leased to the guest."""
    pool = portset.of(home.pool or [home.ports])
    ranges = portset.ranges(pool)
    others = ",".join(f"{first}-{last}" for first, last in portset.ranges(portset.ALL & ~pool))
    _set_sysctls("ipv4", ip_local_reserved_ports=others, ip_local_port_range=f"{ranges[0][0]} {ranges[-1][1]}")


def _had(link: Netlink, device: int) -> dict[tuple[bytes, int], bytes]:
    """Return the kernel's description of each address of the interface, by :func:`_identity`."""
    had = {}
    for _, body in link.dump(_GET_ADDRESS, bytes(8)):
        _, length, _, scope, ifindex = struct.unpack_from("=BBBBI", body)
        if ifindex == device and scope < _LINK_SCOPE:
            had[_identity(dict(attributes(body[8:]))[1], length)] = body
    return had


def _identity(address: bytes, length: int) -> tuple[bytes, int]:
    """Return what distinguishes the addresses of an interface. Only for IPv4 does that include the prefix length."""
    return address, length if len(address) == 4 else 0


def _settings(home: HomesNetwork, device: str) -> None:
    """Set the cell's sysctls, so that the kernel accepts packets with home's own addresses from the interface instead of as martians."""
    _set_sysctls(f"ipv4/conf/{device}", accept_local=1, route_localnet=1, rp_filter=0, promote_secondaries=1)
    _set_sysctls("ipv4/conf/all", rp_filter=0)
    _set_sysctls("ipv4", tcp_tw_reuse=1, ping_group_range="0 2147483647")
    if os.path.exists("/proc/sys/net/mptcp"):
        _set_sysctls("mptcp", enabled=0)  # such a socket cannot move, and Go falls back to TCP
    if os.path.exists("/proc/sys/net/ipv6"):
        _set_sysctls(f"ipv6/conf/{device}", accept_ra=0, accept_dad=0, addr_gen_mode=1, disable_ipv6=int(not _v6(home)))


def _set_sysctls(directory: str, **values: int | str) -> None:
    for name, value in values.items():
        fd = os.open(f"/proc/sys/net/{directory}/{name}", os.O_WRONLY | os.O_CLOEXEC)
        try:
            write_all(fd, str(value).encode())
        finally:
            os.close(fd)


def _v6(home: HomesNetwork) -> bool:
    return has_loopback6(home) or any(":" in a for a in home.addresses)


def has_loopback6(home: HomesNetwork) -> bool:
    """Return whether ``::1`` in the current namespace can lead to home, which requires both to have that address."""
    off = Path("/proc/sys/net/ipv6/conf/lo/disable_ipv6")
    return home.loopback6 and off.exists() and not int(off.read_text())


def _tables(home: HomesNetwork, name: str) -> Iterator[Message]:
    device = socket.if_nametoindex(name)
    yield _link(_LOOPBACK)
    yield _link(device, _mtu(home), attribute(13, struct.pack("=I", QUEUE)))
    yield from _addresses(home, device).values()
    yield from _routes(home, device).values()
    yield from (_broadcast(a, device) for a in home.broadcasts)
    if has_loopback6(home):
        yield from loopback6.routes(device)
        yield _rule(socket.AF_INET6, 1, loopback6.IN, attribute(3, name.encode() + b"\0"))
        yield _rule(socket.AF_INET6, TO_HOME, loopback6.OUT)
    for family in (socket.AF_INET, *([socket.AF_INET6] if _v6(home) else [])):
        yield from _rules(family, name)


def _rules(family: int, name: str) -> Iterator[Message]:
    yield _rule(family, 1, _LOCAL, attribute(3, name.encode() + b"\0"))
    yield _rule(family, 1, _LOCAL, attribute(10, struct.pack("=I", CRIU)))
    yield _rule(family, TO_HOME, _HOME)
    yield _rule(family, 10, _LOCAL)
    yield _rule(family, 0, _LOCAL, kind=_DEL_RULE)
    yield _rule(family, 32766, main_table.MAIN, kind=_DEL_RULE)


def _addresses(home: HomesNetwork, device: int) -> dict[tuple[bytes, int], Message]:
    """Return the messages that add home's addresses in the current namespace, by :func:`_identity`.

    An IPv4 address is labelled with its interface at home, under which getifaddrs(3) and ``SIOCGIFCONF`` then list it.
    """
    names, messages = {name for _, name in socket.if_nameindex()}, {}
    for address in home.addresses:
        family, raw = _parsed(address)
        length, broadcast, label = home.subnets.get(address, (len(raw) * 8, "", ""))
        flags = _NOPREFIXROUTE | _NODAD * (family == socket.AF_INET6)  # the address is known to be unique
        body = struct.pack("=BB2xI", family, length, device) + attribute(2, raw) + attribute(1, raw)
        body += attribute(8, struct.pack("=I", flags))
        if family == socket.AF_INET and label in names:
            body += netlink.text(3, label)
        if broadcast:
            body += attribute(4, socket.inet_aton(broadcast))
        messages[_identity(raw, length)] = _NEW_ADDRESS, REQUEST | ACK | CREATE, body
    return messages


def _mtu(home: HomesNetwork) -> bytes:
    return attribute(4, struct.pack("=I", home.mtu))


def _routes(home: HomesNetwork, device: int) -> dict[tuple[str, bool], Message]:
    """Return the messages that add the cell's routes, by prefix and whether they have a gateway.

    One with a gateway takes precedence. The other remains for ``SO_DONTROUTE``, and for the gateways in the main table.
    """
    routes = {prefix: source for prefix, source in home.routes if not source or source in home.addresses}
    wide = [prefix for prefix, source in routes.items() if "." in source and not prefix.endswith("/32")]
    routes |= {f"{a}/{len(_parsed(a)[1]) * 8}": a for a in home.addresses} | {"127.0.0.0/8": "127.0.0.1"}
    keys = [*((prefix, False) for prefix in routes), *((prefix, True) for prefix in wide)]
    return {(prefix, has_gateway): _route(prefix, routes[prefix], device, has_gateway=has_gateway) for prefix, has_gateway in keys}


def _parsed(address: str) -> tuple[int, bytes]:
    family = socket.AF_INET6 if ":" in address else socket.AF_INET
    return family, socket.inet_pton(family, address)


def _link(number: int, *fields: bytes) -> Message:
    flags = _UP if number == _LOOPBACK else _UP | _NOARP
    return _NEW_LINK, REQUEST | ACK, struct.pack("=BxHiII", 0, 0, number, flags, flags | _MULTICAST) + b"".join(fields)


def _route(prefix: str, source: str, device: int, *, has_gateway: bool) -> Message:
    to, _, size = prefix.partition("/")
    family, raw = _parsed(to)
    scope = _LINK_SCOPE if source and family == socket.AF_INET and not has_gateway else 0
    head = struct.pack("=8BI", family, int(size), 0, 0, _HOME, 4, scope, _UNICAST if source else _UNREACHABLE, _ONLINK * has_gateway)
    via = attribute(4, struct.pack("=I", device)) + attribute(7, _parsed(source)[1]) if source else b""
    via += attribute(5, _GATEWAY) if has_gateway else attribute(6, struct.pack("=I", 1))  # the metric
    return _NEW_ROUTE, REQUEST | ACK | CREATE | _REPLACE, head + attribute(1, raw) + via


def _broadcast(address: str, device: int) -> Message:
    """Return the route that delivers packets for this broadcast address, whose subnet an older home does not describe."""
    head = struct.pack("=8BI", socket.AF_INET, 32, 0, 0, _LOCAL, 4, _LINK_SCOPE, _BROADCAST, 0)
    return _NEW_ROUTE, REQUEST | ACK | CREATE | _REPLACE, head + attribute(1, _parsed(address)[1]) + attribute(4, struct.pack("=I", device))


def _rule(family: int, priority: int, table: int, *fields: bytes, kind: int = _NEW_RULE) -> Message:
    head = struct.pack("=8BI", family, 0, 0, 0, table, 0, 0, 1, 0)
    flags = CREATE | EXCLUSIVE if kind == _NEW_RULE else 0
    return kind, REQUEST | ACK | flags, head + attribute(6, struct.pack("=I", priority)) + b"".join(fields)
