"""What CRIU forgets of a socket: many of its options, and datagrams that were not read.  They travel beside the images."""

from __future__ import annotations

import contextlib
import logging
import socket
import struct
from collections.abc import Iterable, Mapping
from dataclasses import dataclass, field

from mig.kernel import libc, netlink, procfs
from mig.model import Mapped
from mig.network import options
from mig.network.options import Option
from mig.network.rules import CRIU
from mig.network.sockets import Inet

log = logging.getLogger(__name__)

_MOST_DATA = 1 << 16
_MOST_DATAGRAMS = 1000


@dataclass
class Rest(Mapped):
    """Of the socket that process ``pid``, as the guest numbers it, has open as ``fd``."""

    pid: int
    fd: int
    options: list[Option] = field(default_factory=list)
    unread: list[tuple[tuple[str, int], bytes]] = field(default_factory=list)
    """Datagrams: who sent each, and what."""


def read(its: Iterable[Inet]) -> list[tuple[Inet, Rest]]:
    """What is to be sent along with the images of a guest that stands still with these sockets; nothing of most."""
    unusual = options.Unusual(options.FORGOTTEN)
    numbers: dict[int, int] = {}
    found = []
    for s in its:
        if s.pid not in numbers:
            with contextlib.suppress(ProcessLookupError):
                numbers[s.pid] = procfs.status(s.pid).nspid[-1]
        rest = Rest(numbers.get(s.pid, 0), s.fd, unusual.of(s))
        if s.protocol == "udp":
            rest.unread = _unread(s.sock)
        if rest.options or rest.unread:
            found.append((s, rest))
    return found


def _unread(s: socket.socket) -> list[tuple[tuple[str, int], bytes]]:
    """Taken out of the socket; :func:`give_back` where it goes on here."""
    found: list[tuple[tuple[str, int], bytes]] = []
    with contextlib.suppress(OSError):
        while len(found) < _MOST_DATAGRAMS:
            data, who = s.recvfrom(_MOST_DATA, socket.MSG_DONTWAIT)
            found.append(((who[0], who[1]), data))
    return found


def give_back(rests: Iterable[tuple[Inet, Rest]]) -> None:
    """The guest goes on with these sockets: datagrams that were taken out are in them again."""
    for s, r in rests:
        _deliver(s.sock, r.unread, s.pid)


def apply(came: Iterable[Rest], pids: Mapping[int, int]) -> None:
    """The same where the guest has arrived and stands still.  ``pids``: its processes, as we number them, by its own numbers."""
    for r in came:
        if r.pid not in pids:
            continue
        try:
            with socket.socket(fileno=libc.pidfd_getfd(pids[r.pid], r.fd)) as s:
                options.put(s, r.options, options.FORGOTTEN)
                _deliver(s, r.unread, pids[r.pid])
        except OSError as e:
            log.warning("socket %d of process %d does not have all that it had: %s", r.fd, r.pid, e)


def _deliver(s: socket.socket, datagrams: Iterable[tuple[tuple[str, int], bytes]], pid: int) -> None:
    """Send them once more as who sent them, to this socket alone (:data:`mig.network.rules.CRIU`), in whose network ``pid`` is."""
    datagrams = list(datagrams)
    if not datagrams:
        return
    family, (host, port) = s.family, s.getsockname()[:2]
    with netlink.within(pid), socket.socket(family, socket.SOCK_RAW, socket.IPPROTO_RAW) as out:
        out.setsockopt(socket.SOL_SOCKET, socket.SO_MARK, CRIU)
        for (sender, from_port), data in datagrams:
            to = host if host not in ("0.0.0.0", "::") else _reached_by(family, sender)
            out.sendto(_packet(family, (sender, from_port), (to, port), data), (to, 0))


def _reached_by(family: int, sender: str) -> str:
    """Under which address of ours somebody has written to a socket that has none of its own."""
    with socket.socket(family, socket.SOCK_DGRAM) as s:
        s.connect((sender, 9))
        return str(s.getsockname()[0])


def _packet(family: int, sender: tuple[str, int], to: tuple[str, int], data: bytes) -> bytes:
    ends = socket.inet_pton(family, sender[0]) + socket.inet_pton(family, to[0])
    size = 8 + len(data)
    head = struct.pack(">HHH", sender[1], to[1], size)
    if family == socket.AF_INET:  # where a sum of 0 means that there is none
        return struct.pack(">BBHHHBBH", 0x45, 0, 20 + size, 0, 0, 64, socket.IPPROTO_UDP, 0) + ends + head + bytes(2) + data
    words = ends + struct.pack(">II", size, socket.IPPROTO_UDP) + head + bytes(2) + data
    total = sum(struct.unpack(f">{(len(words) + 1) // 2}H", words + bytes(len(words) % 2)))
    while total >> 16:
        total = (total & 0xFFFF) + (total >> 16)
    check = struct.pack(">H", ~total & 0xFFFF or 0xFFFF)
    return struct.pack(">IHBB", 6 << 28, size, socket.IPPROTO_UDP, 64) + ends + head + check + data
