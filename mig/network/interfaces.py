"""Home's network interfaces, and the devices that have their names, indexes and MAC addresses in a cell.

One device carries all of the guest's packets. The others are down, and exist for programs that identify a machine by its MAC addresses.
"""

from __future__ import annotations

import contextlib
import fcntl
import socket
import struct
from collections.abc import Iterator
from typing import NamedTuple

from mig.kernel.netlink import ROUTE, Netlink, attributes

TUN = "/dev/net/tun"
_TUNSETIFF, _TUNSETPERSIST, _TUNSETIFINDEX, _SIOCSIFHWADDR, _SIOCGIFHWADDR = 0x400454CA, 0x400454CB, 0x400454DA, 0x8924, 0x8927
_IFF_TUN, _IFF_TAP, _IFF_NO_PI, _IFF_VNET_HDR = 0x1, 0x2, 0x1000, 0x4000
_IFF_UP, _IFF_LOOPBACK = 1, 8
_GET_LINK, _ARPHRD_ETHER = 18, 1
_ADDRESS, _NAME, _MTU, _LINKINFO = 1, 3, 4, 18
_IFREQ = struct.Struct("16sH6s16x")
MOST = 16
"""The most interfaces that a cell reproduces."""


class Interface(NamedTuple):
    """A network interface. ``mac`` is hexadecimal, and empty unless it has a valid Ethernet address."""

    ifindex: int
    name: str
    mac: str
    mtu: int
    is_up: bool
    is_physical: bool


def dump(link: Netlink) -> Iterator[Interface]:
    """Yield all interfaces except loopback."""
    for _, body in link.dump(_GET_LINK, bytes(16)):
        kind, ifindex, flags = struct.unpack_from("=2xHiI", body)
        if not flags & _IFF_LOOPBACK:
            about = dict(attributes(body[16:]))
            name, mac = about[_NAME].rstrip(b"\0").decode(errors="ignore"), about.get(_ADDRESS, b"")
            is_valid = kind == _ARPHRD_ETHER and any(mac) and not mac[0] & 1
            mtu = int.from_bytes(about[_MTU], "little")
            yield Interface(ifindex, name, mac.hex() if is_valid else "", mtu, bool(flags & _IFF_UP), _LINKINFO not in about)


def tunnel() -> Interface:
    """Return the device that carries the packets of the cell in whose network namespace this thread is. Raises ``OSError``."""
    with contextlib.closing(Netlink(ROUTE)) as link:
        for interface in dump(link):
            if interface.is_up:
                return interface
    raise OSError("the cell has no network interface")


def attach(fd: int, ifindex: int, name: str, mac: str) -> str:
    """Create a device for a new descriptor of :data:`TUN`, and return its name as the kernel has accepted it. Raises ``OSError``.

    With ``mac`` it is a TAP device, because a TUN device cannot have that address. The kernel chooses the index if ``ifindex`` is 0 or
    taken: tunnel modules put a device such as sit0 into each namespace.
    """
    if ifindex not in dict(socket.if_nameindex()):
        fcntl.ioctl(fd, _TUNSETIFINDEX, struct.pack("i", ifindex))
    made = fcntl.ioctl(fd, _TUNSETIFF, _IFREQ.pack(name.encode()[:15], (_IFF_TAP if mac else _IFF_TUN) | _IFF_NO_PI | _IFF_VNET_HDR, b""))
    if mac:
        fcntl.ioctl(fd, _SIOCSIFHWADDR, _IFREQ.pack(b"", _ARPHRD_ETHER, bytes.fromhex(mac)))
    return made[:16].rstrip(b"\0").decode()


def add_placeholder(ifindex: int, name: str, mac: str) -> None:
    """Create a device that stays down and lasts as long as the current network namespace, unless the name is taken. Raises ``OSError``."""
    if name in dict(socket.if_nameindex()).values():
        return
    with open(TUN, "r+b", 0) as device:
        attach(device.fileno(), ifindex, name, mac)
        fcntl.ioctl(device, _TUNSETPERSIST, 1)


def mac_address(fd: int) -> bytes:
    """Return the MAC address of a TAP descriptor's device, or no bytes for a TUN descriptor. Raises ``OSError``."""
    _, kind, mac = _IFREQ.unpack(fcntl.ioctl(fd, _SIOCGIFHWADDR, bytes(_IFREQ.size)))
    return bytes(mac) if kind == _ARPHRD_ETHER else b""
