"""A cell's network namespace: one TUN interface with home's addresses, through which all traffic goes home, even to 127.0.0.1 and ::1.

A guest thus reaches home's local services, and itself, through home. Only packets that arrive from home are delivered locally.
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
from mig.network import loopback6, portset
from mig.network.nft import Table
from mig.network.rules import CRIU

log = logging.getLogger(__name__)

TUN = "/dev/net/tun"
_TUNSETIFF, _TUNSETOFFLOAD = 0x400454CA, 0x400454D0
_DEVICE, _NO_HEADER, _VNET_HEADER = 0x1, 0x1000, 0x4000
_CHECKSUM, _TCP4, _TCP6 = 1, 2, 4
"""The TUN offload flags: checksums and TCP segmentation are left to home."""
_NEW_LINK, _GET_LINK, _NEW_ADDRESS, _DEL_ADDRESS, _GET_ADDRESS, _NEW_ROUTE, _DEL_ROUTE = 16, 18, 20, 21, 22, 24, 25
_NEW_RULE, _DEL_RULE = 32, 33
_LINK_SCOPE = 253
_REPLACE, _UNICAST, _BROADCAST, _UNREACHABLE = 0x100, 1, 3, 7
_AT_ONCE = 64
"""The number of netlink messages sent in one batch, whose acknowledgments are sure to fit into the socket's buffer."""
_UP, _MULTICAST, _LOOPBACK = 1, 0x1000, 1
"""IFF_UP, IFF_MULTICAST and the loopback interface's index. Multicast is turned off, or the kernel would send packets of its own."""
_HOME, _LOCAL = 100, 255
"""The routing tables for traffic to home and for local delivery."""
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
        wanted = struct.pack("16sH22x", home.device.encode()[:15], _DEVICE | _NO_HEADER | _VNET_HEADER)
        # Use the name as the kernel accepted it, because it becomes part of /proc paths.
        device = fcntl.ioctl(tun, _TUNSETIFF, wanted)[:16].rstrip(b"\0").decode()
        fcntl.ioctl(tun, _TUNSETOFFLOAD, _CHECKSUM | _TCP4 | _TCP6)
        _settings(home, device)
        _ports(home)
        with contextlib.closing(Netlink(ROUTE)) as link:
            _apply(link, list(_tables(home, device)))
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
        if (home.addresses, home.routes, home.mtu, home.broadcasts) == (was.addresses, was.routes, was.mtu, was.broadcasts):
            return
        (name,) = (n for _, n in socket.if_nameindex() if n != "lo")
        _settings(home, name)
        rules = list(_rules(socket.AF_INET6, name)) if _v6(home) and not _v6(was) else []
        link = Netlink(ROUTE)
    with contextlib.closing(link):
        device, had = _had(link)
        wanted, routes = {_parsed(a) for a in home.addresses}, _routes(home)
        new = [(_NEW_ADDRESS, REQUEST | ACK | CREATE, _address(a, device)) for a in sorted(wanted - had)]
        _apply(link, [_link(device, _mtu(home)), *new, *(_route(prefix, source, device) for prefix, source in routes.items())])
        _apply(link, [_broadcast(a, device) for a in home.broadcasts])
        gone = [(_DEL_ROUTE, REQUEST | ACK, _route(p, source, device)[2]) for p, source in _routes(was).items() if p not in routes]
        gone += [(_DEL_ROUTE, REQUEST | ACK, _broadcast(a, device)[2]) for a in was.broadcasts if a not in home.broadcasts]
        for message in [*rules, *gone, *((_DEL_ADDRESS, REQUEST | ACK, _address(a, device)) for a in had - wanted)]:
            with contextlib.suppress(FileExistsError, FileNotFoundError, ProcessLookupError):  # it is so already
                _apply(link, [message])


def _ports(home: HomesNetwork) -> None:
    """Restrict the kernel's ephemeral ports to those that home has leased to the guest."""
    pool = portset.of(home.pool or [home.ports])
    ranges = portset.ranges(pool)
    others = ",".join(f"{first}-{last}" for first, last in portset.ranges(portset.ALL & ~pool))
    _set_sysctls("ipv4", ip_local_reserved_ports=others, ip_local_port_range=f"{ranges[0][0]} {ranges[-1][1]}")


def _had(link: Netlink) -> tuple[int, set[tuple[int, bytes]]]:
    """Return the index of the cell's interface, and its current addresses."""
    device, had = 0, set()
    for _, body in link.dump(_GET_ADDRESS, bytes(8)):
        family, _, _, scope, ifindex = struct.unpack_from("=BBBBI", body)
        if ifindex != _LOOPBACK and scope < _LINK_SCOPE:
            about = dict(attributes(body[8:]))
            device = ifindex
            had.add((family, about.get(2, about.get(1, b""))))
    if not device:
        device = next(struct.unpack_from("=i", body, 4)[0] for _, body in link.dump(_GET_LINK, bytes(16)) if body[4] != _LOOPBACK)
    return device, had


def _settings(home: HomesNetwork, device: str) -> None:
    """Set the cell's sysctls, so that the kernel accepts packets with home's own addresses from the interface instead of as martians."""
    _set_sysctls(f"ipv4/conf/{device}", accept_local=1, route_localnet=1, rp_filter=0)
    _set_sysctls("ipv4/conf/all", rp_filter=0)
    _set_sysctls("ipv4", tcp_tw_reuse=1, ping_group_range="0 2147483647")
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
    for a in home.addresses:
        yield _NEW_ADDRESS, REQUEST | ACK | CREATE, _address(_parsed(a), device)
    yield from (_route(prefix, source, device) for prefix, source in _routes(home).items())
    yield from (_broadcast(a, device) for a in home.broadcasts)
    if has_loopback6(home):
        yield from loopback6.routes(device)
        yield _rule(socket.AF_INET6, 1, loopback6.IN, attribute(3, name.encode() + b"\0"))
        yield _rule(socket.AF_INET6, 2, loopback6.OUT)
    for family in (socket.AF_INET, *([socket.AF_INET6] if _v6(home) else [])):
        yield from _rules(family, name)


def _rules(family: int, name: str) -> Iterator[Message]:
    yield _rule(family, 1, _LOCAL, attribute(3, name.encode() + b"\0"))
    yield _rule(family, 1, _LOCAL, attribute(10, struct.pack("=I", CRIU)))
    yield _rule(family, 2, _HOME)
    yield _rule(family, 10, _LOCAL)
    yield _rule(family, 0, _LOCAL, kind=_DEL_RULE)


def _address(address: tuple[int, bytes], device: int) -> bytes:
    family, raw = address
    # IFA_F_NODAD: the address is known to be unique
    head = struct.pack("=BBBBI", family, len(raw) * 8, 2 * (family == socket.AF_INET6), 0, device)
    return head + attribute(2, raw) + attribute(1, raw)


def _mtu(home: HomesNetwork) -> bytes:
    return attribute(4, struct.pack("=I", home.mtu))


def _routes(home: HomesNetwork) -> dict[str, str]:
    """Return the cell's routes as the source address by prefix, with "" where home has no route."""
    routes = {prefix: source for prefix, source in home.routes if not source or source in home.addresses}
    return routes | {f"{a}/{len(_parsed(a)[1]) * 8}": a for a in home.addresses} | {"127.0.0.0/8": "127.0.0.1"}


def _parsed(address: str) -> tuple[int, bytes]:
    family = socket.AF_INET6 if ":" in address else socket.AF_INET
    return family, socket.inet_pton(family, address)


def _link(number: int, *fields: bytes) -> Message:
    return _NEW_LINK, REQUEST | ACK, struct.pack("=BxHiII", 0, 0, number, _UP, _UP | _MULTICAST) + b"".join(fields)


def _route(prefix: str, source: str, device: int) -> Message:
    to, _, size = prefix.partition("/")
    family, raw = _parsed(to)
    scope = _LINK_SCOPE if source and family == socket.AF_INET else 0
    head = struct.pack("=8BI", family, int(size), 0, 0, _HOME, 4, scope, _UNICAST if source else _UNREACHABLE, 0)
    via = attribute(4, struct.pack("=I", device)) + attribute(7, _parsed(source)[1]) if source else b""
    return _NEW_ROUTE, REQUEST | ACK | CREATE | _REPLACE, head + attribute(1, raw) + via


def _broadcast(address: str, device: int) -> Message:
    """Return the route that delivers packets for this broadcast address, although the cell's own addresses have no subnet."""
    head = struct.pack("=8BI", socket.AF_INET, 32, 0, 0, _LOCAL, 4, _LINK_SCOPE, _BROADCAST, 0)
    return _NEW_ROUTE, REQUEST | ACK | CREATE | _REPLACE, head + attribute(1, _parsed(address)[1]) + attribute(4, struct.pack("=I", device))


def _rule(family: int, priority: int, table: int, *fields: bytes, kind: int = _NEW_RULE) -> Message:
    head = struct.pack("=8BI", family, 0, 0, 0, table, 0, 0, 1, 0)
    flags = CREATE | EXCLUSIVE if kind == _NEW_RULE else 0
    return kind, REQUEST | ACK | flags, head + attribute(6, struct.pack("=I", priority)) + b"".join(fields)
