"""This machine's network interfaces and addresses. Nothing is cached, because cables, DHCP leases and tunnels come and go."""

from __future__ import annotations

import ipaddress
import re
import socket
from collections.abc import Iterable
from typing import NamedTuple

import psutil

_VIRTUAL = re.compile(r"docker\d|br-[0-9a-f]{12}$|veth|virbr|lxcbr|lxdbr|incusbr|podman|cni\d|vnet\d")
"""Names of the bridges and virtual links of containers and VMs, whose traffic stays inside this machine."""


class Interface(NamedTuple):
    """An interface, with its first IPv4 and its first global IPv6 address; "" where it has none."""

    name: str
    v4: str
    v6: str


def reaches_other_machines(name: str, flags: Iterable[str]) -> bool:
    """Return whether multicast on an interface can reach other machines. Tunnels (``pointopoint``) seldom carry multicast."""
    f = set(flags)
    return {"up", "running", "multicast"} <= f and not {"loopback", "pointopoint"} & f and not _VIRTUAL.match(name)


def multicast_interfaces() -> list[Interface]:
    """Return the interfaces that have an address and can reach other machines by multicast."""
    stats, out = psutil.net_if_stats(), []
    for name, have in psutil.net_if_addrs().items():
        if name in stats and reaches_other_machines(name, stats[name].flags.split(",")):
            v4 = next((str(a.address) for a in have if a.family == socket.AF_INET), "")
            v6 = next((str(a.address) for a in have if a.family == socket.AF_INET6 and not _link_local(a.address)), "")
            if v4 or v6:
                out.append(Interface(name, v4, v6))
    return out


def mine() -> set[str]:
    """Return all IP addresses of this machine."""
    return {a.address.partition("%")[0] for have in psutil.net_if_addrs().values() for a in have if a.family != psutil.AF_LINK}


def source_address(addr: str) -> str:
    """Return the source address that the kernel would use to reach ``addr``, or "" if there is no route."""
    with socket.socket(socket.AF_INET6 if ":" in addr else socket.AF_INET, socket.SOCK_DGRAM | socket.SOCK_CLOEXEC) as s:
        try:
            s.connect((addr, 9))  # connecting a UDP socket only looks up the route
        except OSError:
            return ""
        return str(s.getsockname()[0])


def interface_of(addr: str) -> str:
    """Return the name of the interface that has address ``addr``, or "" if none has."""
    for name, addresses in psutil.net_if_addrs().items():
        if any(a.address.partition("%")[0] == addr for a in addresses):
            return name
    return ""


def first_address(interface: str) -> str:
    """Return an interface's first IPv4 address, or else its first global IPv6 address. Raises ``LookupError`` if it has none or does not
    exist.
    """
    addresses = psutil.net_if_addrs().get(interface)
    if addresses is None:
        raise LookupError(f"there is no interface {interface}")
    for a in addresses:
        if a.family == socket.AF_INET:
            return str(a.address)
    for a in addresses:
        if a.family == socket.AF_INET6 and not _link_local(a.address):
            return str(a.address)
    raise LookupError(f"interface {interface} has no address")


def default_address() -> str:
    """Return the address that this machine most likely uses to reach others.

    In order of preference: that of the default route (IPv4, then IPv6), of a multicast interface, of any interface, loopback. The host
    name is never resolved, because Debian maps it to ``127.0.1.1``.
    """
    for far in ("192.0.2.1", "2001:db8::1"):  # documentation prefixes; an isolated network has no default route
        addr = source_address(far)
        if addr and not ipaddress.ip_address(addr).is_loopback and addr not in ("0.0.0.0", "::"):
            return addr
    for card in multicast_interfaces():
        return card.v4 or card.v6
    for name in psutil.net_if_addrs():
        if name != "lo":
            try:
                return first_address(name)
            except LookupError:
                continue
    return "127.0.0.1"


def others(interface: str) -> list[str]:
    """Return the interfaces that are up and have an address, except ``interface`` and loopback."""
    stats = psutil.net_if_stats()
    out = []
    for name in psutil.net_if_addrs():
        if name not in ("lo", interface) and name in stats and stats[name].isup:
            try:
                first_address(name)
            except LookupError:
                continue
            out.append(name)
    return out


def _link_local(addr: str) -> bool:
    return ipaddress.ip_address(addr.partition("%")[0]).is_link_local
