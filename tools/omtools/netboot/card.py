"""The network card on which the boot server works: its address, its neighbours, and sockets that are bound to it."""

from __future__ import annotations

import errno
import ipaddress
import socket
from dataclasses import dataclass
from pathlib import Path
from typing import Self

import psutil

from mig.errors import BadInput, MigError
from mig.kernel import ports

_ATF_COM = 0x2
"""The flag of an ARP entry whose hardware address is known."""


@dataclass(frozen=True)
class Card:
    """A network interface with its first IPv4 address."""

    name: str
    addr: str
    network: ipaddress.IPv4Network

    @classmethod
    def find(cls, name: str) -> Self:
        """Look up an interface by name. Raises :class:`BadInput` if no machine could boot through it."""
        addresses, stats = psutil.net_if_addrs(), psutil.net_if_stats()
        problems = {card: _problem(stats[card].flags.split(","), [a.family for a in addresses.get(card, ())]) for card in stats}
        if problem := problems.get(name, "does not exist"):
            usable = ", ".join(sorted(card for card in problems if not problems[card]))
            raise BadInput(f"the network card {name} {problem}", hint=f"usable cards: {usable or 'none'}")
        first = next(a for a in addresses[name] if a.family == socket.AF_INET)
        return cls(name, first.address, ipaddress.IPv4Network(f"{first.address}/{first.netmask}", strict=False))

    def bind(self, kind: socket.SocketKind, addr: str, port: int, *, reuse: bool, hint: str) -> socket.socket:
        """Return a socket that receives from this card only. Raises :class:`MigError`, with ``hint`` if the port is in use."""
        s = socket.socket(socket.AF_INET, kind)
        try:
            s.setsockopt(socket.SOL_SOCKET, socket.SO_BINDTODEVICE, self.name.encode())
            s.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, reuse)
            s.bind((addr, port))
        except OSError as e:
            s.close()
            where = f"{'TCP' if kind == socket.SOCK_STREAM else 'UDP'} port {port} on {self.name}"
            if e.errno == errno.EADDRINUSE:
                raise MigError(f"{where} is in use by {' and '.join(ports.holders(port)) or 'another program'}", hint=hint) from e
            raise MigError(f"{where} cannot be opened: {e.strerror}") from e
        return s

    def neighbour(self, addr: str) -> str:
        """Return the MAC address of the machine that has ``addr`` on this card's network, or "" for this machine and those elsewhere."""
        for line in Path("/proc/net/arp").read_text().splitlines()[1:]:
            ip, _, flags, mac, *_, device = line.split()
            if (ip, device) == (addr, self.name) and int(flags, 16) & _ATF_COM:
                return mac
        return ""


def _problem(flags: list[str], families: list[socket.AddressFamily]) -> str:
    if "broadcast" not in flags:
        return "carries no broadcasts, which DHCP needs"
    if "up" not in flags:
        return "is down"
    return "" if socket.AF_INET in families else "has no IPv4 address"
