"""The ``[service.NAME]`` tables of the configuration, each of which describes one service address."""

from __future__ import annotations

import ipaddress
import re
import zlib
from collections.abc import Iterator, Sequence
from typing import Any, NamedTuple

MAX_SERVICES, MAX_PORTS = 4, 15
"""Limits for all services of a node together; they follow from the size of a gossip record."""
PROTOCOLS = ("tcp", "udp")
NAME = re.compile(r"[A-Za-z0-9][A-Za-z0-9_-]{0,31}")


class Port(NamedTuple):
    """A TCP or UDP port."""

    protocol: str
    number: int

    def __str__(self) -> str:
        return f"{self.number}/{self.protocol}"

    @classmethod
    def parse(cls, value: object) -> Port:
        """Parse ``80``, ``"80"``, ``"80/tcp"`` or ``"53/udp"``. Raises ``ValueError``."""
        m = re.fullmatch(r"([0-9]{1,5})(?:/(tcp|udp))?", str(value)) if type(value) in (int, str) else None
        if m is None or not 0 < int(m[1]) <= 0xFFFF:
            raise ValueError('a port must be 1..65535, optionally with its protocol, such as 80 or "53/udp"')
        return cls(m[2] or "tcp", int(m[1]))


class Service(NamedTuple):
    """A service address. ``interface`` "" means the one whose subnet contains the address; ``vrid`` 0 derives one from the address."""

    name: str
    address: str
    ports: tuple[Port, ...]
    interface: str = ""
    vrid: int = 0

    @property
    def key(self) -> int:
        """A 32-bit hash of the address, which identifies the service among the nodes."""
        return zlib.crc32(self.address.encode())

    @property
    def is_ipv6(self) -> bool:
        """Whether the address is an IPv6 address."""
        return ":" in self.address

    def to_table(self) -> dict[str, Any]:
        """Return the TOML table that :func:`parse` reads, without default values."""
        table = {"address": self.address, "ports": tuple(map(str, self.ports)), "interface": self.interface, "vrid": self.vrid}
        return {key: value for key, value in table.items() if value}


def parse(tables: object) -> tuple[Service, ...]:
    """Convert the value of the key ``service``. Raises ``TypeError`` or ``ValueError``."""
    if tables == []:  # the default, as `omdiscd --check-config` prints it
        return ()
    if not isinstance(tables, dict) or not all(isinstance(table, dict) for table in tables.values()):
        raise TypeError("must be tables, each headed [service.NAME]")
    return tuple(_service(name, table) for name, table in tables.items())


def _service(name: str, table: dict[str, Any]) -> Service:
    if not NAME.fullmatch(name):
        raise ValueError("a service's name must have up to 32 letters, digits, - or _")
    if unknown := table.keys() - set(Service._fields[1:]):
        raise ValueError(f"{name}: unknown key {min(unknown)[:40]!r}; known: {', '.join(Service._fields[1:])}")
    text, ports, interface, vrid = table.get("address"), table.get("ports"), table.get("interface", ""), table.get("vrid", 0)
    try:
        address = ipaddress.ip_address(text if isinstance(text, str) and "%" not in text else "")
    except ValueError:
        raise ValueError(f'{name}: address must be an IP address without a prefix length, such as "192.0.2.100"') from None
    if address.is_multicast or address.is_loopback or address.is_unspecified or address.is_link_local:
        raise ValueError(f"{name}: {address} cannot be a service address; choose a free one in the nodes' subnet")
    if not isinstance(ports, list) or not ports:
        raise ValueError(f'{name}: ports must be a list, such as [80, "53/udp"]')
    if not isinstance(interface, str) or not re.fullmatch(r"[A-Za-z0-9_.-]{0,15}", interface):
        raise ValueError(f"{name}: interface must be the name of a network interface")
    if type(vrid) is not int or not 0 <= vrid <= 255:
        raise ValueError(f"{name}: vrid must be 1..255, or 0 to derive it from the address")
    return Service(name, str(address), tuple(dict.fromkeys(map(Port.parse, ports))), interface, vrid)


def router_id(service: Service) -> int:
    """Return the VRRP virtual router ID of ``service``."""
    return service.vrid or service.key % 255 + 1


def mistakes(services: Sequence[Service], own_port: int) -> Iterator[str]:
    """Yield a message for each limit that ``services`` exceed together, and for each conflict among them or with omdiscd's port."""
    if len(services) > MAX_SERVICES or sum(len(s.ports) for s in services) > MAX_PORTS:
        yield f"service: a node can have at most {MAX_SERVICES} services with {MAX_PORTS} ports in all"
        return
    for i, s in enumerate(services):
        if any(port.number == own_port for port in s.ports):
            yield f"service: omdiscd itself uses port {own_port}; choose another port for {s.name}"
        for other in services[:i]:
            if s.address == other.address:
                yield f"service: {s.name} and {other.name} both have the address {s.address}; list all its ports in one of them"
            elif (router_id(s), s.is_ipv6) == (router_id(other), other.is_ipv6):
                yield f"service: {s.name} and {other.name} both have the VRRP router ID {router_id(s)}; set another `vrid` for one of them"
