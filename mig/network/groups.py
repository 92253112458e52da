"""Multicast groups that a guest joins on a host.  Home joins them too, or it would not receive what is sent to them."""

from __future__ import annotations

import contextlib
import ipaddress
import socket
from collections.abc import Callable, Iterable
from pathlib import Path

_MOST = 256
_KERNELS = {"224.0.0.1", "224.0.0.2", "ff01::1", "ff02::1", "ff01::2", "ff02::2", "ff05::2"}
"""All nodes and all routers; the kernel joins these and the solicited-node groups by itself."""


def joined(pid: int) -> list[str]:
    """Return the multicast groups that sockets in the network namespace of ``pid`` have joined."""
    found: set[str] = set()
    with contextlib.suppress(FileNotFoundError):  # a kernel without multicast
        lines = Path(f"/proc/{pid}/net/igmp").read_text().splitlines()
        found.update(socket.inet_ntoa(bytes.fromhex(line.split()[0])[::-1]) for line in lines if line.startswith("\t"))
    with contextlib.suppress(FileNotFoundError):
        lines = Path(f"/proc/{pid}/net/igmp6").read_text().splitlines()
        found.update(socket.inet_ntop(socket.AF_INET6, bytes.fromhex(line.split()[2])) for line in lines)
    return sorted(group for group in found - _KERNELS if not group.startswith("ff02::1:ff"))


class Memberships:
    """The multicast memberships that home holds for a guest, each on the interface that routes its group. ``report`` shows failures to
    the user.
    """

    def __init__(self, report: Callable[[str], None]) -> None:
        self._report = report
        self._sockets: dict[str, socket.socket | None] = {}

    def have(self, groups: Iterable[str]) -> None:
        """Join exactly these groups, and leave all others."""
        wanted = set(groups)
        for group in self._sockets.keys() - wanted:
            if (s := self._sockets.pop(group)) is not None:
                s.close()
        for group in sorted(wanted - self._sockets.keys())[: _MOST + 1 - len(self._sockets)]:
            try:
                if len(self._sockets) == _MOST:
                    raise ValueError(f"it has more than {_MOST} groups")
                self._sockets[group] = _join(group)
            except (OSError, ValueError) as e:
                self._sockets[group] = None
                self._report(f"it receives nothing of the multicast group {group}, which home cannot join ({e}): run it at home")


def _join(group: str) -> socket.socket:
    address = ipaddress.ip_address(group)
    s = socket.socket(socket.AF_INET if address.version == 4 else socket.AF_INET6, socket.SOCK_DGRAM)
    try:
        option = (socket.IPPROTO_IP, socket.IP_ADD_MEMBERSHIP) if address.version == 4 else (socket.IPPROTO_IPV6, socket.IPV6_JOIN_GROUP)
        s.setsockopt(*option, address.packed + bytes(4))
    except OSError:
        s.close()
        raise
    return s
