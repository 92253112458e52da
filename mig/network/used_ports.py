"""Which ports the sockets of a network namespace use, from sock_diag."""

from __future__ import annotations

import contextlib
import errno
import os
import re
import socket
import struct
from collections.abc import Container, Iterator

from mig.kernel.netlink import SOCK_DIAG, Netlink, attributes

Bound = tuple[str, str, int]
"""Protocol, address and port.  ``::`` stands for IPv6 only: a socket for both families is listed with ``0.0.0.0`` too."""

_TCPDIAG_GETSOCK, _BY_FAMILY, _DESTROY, _V6ONLY = 18, 20, 21, 11
_TIME_WAIT, _UNCONNECTED, _LISTEN, _BOUND_INACTIVE = 1 << 6, 1 << 7, 1 << 10, 1 << 13
_ANY = 0x1FFE
_IN_USE = re.compile(rb"TCP6?: inuse (-?\d+).*\nUDP6?: inuse (-?\d+)")
_PROTOCOLS = {"tcp": socket.IPPROTO_TCP, "udp": socket.IPPROTO_UDP}


def dump_sockets(link: Netlink, protocol: str, states: int) -> Iterator[bytes]:
    """Yield the sock_diag message of each socket of ``protocol`` whose state is in the bit mask ``states``."""
    if protocol == "tcp":
        try:  # the older request walks the kernel's large tables once for both families
            yield from (m for _, m in link.dump(_TCPDIAG_GETSOCK, struct.pack("=52xI4x", states)))
            return
        except OSError as e:
            if e.errno not in (errno.ENOENT, errno.EOPNOTSUPP, errno.EINVAL):
                raise
    for family in (socket.AF_INET, socket.AF_INET6):
        with contextlib.suppress(FileNotFoundError):  # a kernel without this family, or without sock_diag for the protocol
            yield from (m for _, m in link.dump(_BY_FAMILY, struct.pack("=BBBxI48x", family, _PROTOCOLS[protocol], 0, states)))


def _port(m: bytes) -> int:
    return m[4] << 8 | m[5]


def _inode(m: bytes) -> int:
    return int.from_bytes(m[68:72], "little")


def bound_addresses(protocol: str, m: bytes) -> Iterator[Bound]:
    """Yield the addresses to which the socket of the message ``m`` is bound: two for a dual-stack wildcard."""
    address = socket.inet_ntop(m[0], m[8 : 12 if m[0] == socket.AF_INET else 24]).removeprefix("::ffff:")
    yield protocol, address, _port(m)
    if address == "::" and dict(attributes(m[72:])).get(_V6ONLY) == b"\0":
        yield protocol, "0.0.0.0", _port(m)


class PortUsage:
    """A sock_diag view of the ports used in the network namespace of process ``pid`` (0: ours). Raises ``OSError``.

    Sockets whose inode is in ``ignore`` are skipped.
    """

    def __init__(self, pid: int = 0, ignore: Container[int] = ()) -> None:
        self._link, self._ignore = Netlink(SOCK_DIAG, pid), ignore

    def _sockets(self, protocol: str, states: int) -> Iterator[bytes]:
        return (m for m in dump_sockets(self._link, protocol, states) if _inode(m) not in self._ignore)

    def bound(self, protocol: str, *, connected: bool = False) -> set[Bound]:
        """Return the endpoints of TCP listeners or unconnected UDP sockets; with ``connected``, those of connected UDP sockets too."""
        states = _LISTEN if protocol == "tcp" else _ANY if connected else _UNCONNECTED
        return {place for m in self._sockets(protocol, states) for place in bound_addresses(protocol, m)}

    def only_bound(self) -> dict[Bound, int]:
        """Return the endpoints of TCP sockets that neither listen nor are connected, each with its inode. Empty before Linux 6.8."""
        return {place: _inode(m) for m in self._sockets("tcp", _BOUND_INACTIVE) for place in bound_addresses("tcp", m)}

    def connections(self) -> list[int]:
        """The local port of each TCP connection that is not in TIME_WAIT.  The kernel walks its whole table, which takes milliseconds."""
        return [_port(m) for m in self._sockets("tcp", _ANY & ~_LISTEN) if not 1 << m[1] & _TIME_WAIT]

    def abort(self, place: Bound) -> None:
        """Destroy the sockets bound to ``place`` (``SOCK_DESTROY``), so that their calls fail from now on."""
        protocol = place[0]
        for m in list(self._sockets(protocol, _LISTEN if protocol == "tcp" else _UNCONNECTED)):
            if place in bound_addresses(protocol, m):
                which = m[4:52]
                self._link.ask(_DESTROY, struct.pack("=BBBxI", m[0], _PROTOCOLS[protocol], 0, _ANY) + which, ack=True)

    def close(self) -> None:
        """Close the netlink socket; idempotent."""
        self._link.close()


def bind_tcp(address: str, port: int, *, reuse: bool) -> socket.socket:
    """Return a bound TCP socket, with SO_REUSEADDR if ``reuse``. An IPv6 socket is for that family only. Raises ``OSError``."""
    s = socket.socket(socket.AF_INET6 if ":" in address else socket.AF_INET)
    try:
        s.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, reuse)
        if ":" in address:
            s.setsockopt(socket.IPPROTO_IPV6, socket.IPV6_V6ONLY, 1)
        s.bind((address, port))
    except OSError:
        s.close()
        raise
    return s


class SocketCounts:
    """The numbers of sockets that have a port in the network namespace of process ``pid``, which lasts until :meth:`close`."""

    def __init__(self, pid: int) -> None:
        self._fds: list[int] = []
        for name in ("sockstat", "sockstat6"):
            with contextlib.suppress(FileNotFoundError):  # a kernel without IPv6
                self._fds.append(os.open(f"/proc/{pid}/net/{name}", os.O_RDONLY | os.O_CLOEXEC))

    def read(self) -> tuple[int, int]:
        """Return the numbers for TCP and for UDP; takes microseconds."""
        tcp = udp = 0
        for fd in self._fds:
            if found := _IN_USE.search(os.pread(fd, 4096, 0)):  # procfs returns all of a file that fits into a page
                tcp, udp = tcp + int(found[1]), udp + int(found[2])
        return tcp, udp

    def close(self) -> None:
        """Close the files; idempotent."""
        while self._fds:
            os.close(self._fds.pop())
