"""Sockets of ours in a cell's network, in the place of those that programs at home have (:mod:`mig.network.home_names`).

So the guest finds those names and ports in use, and can connect to the names.  What it has taken first is its own until it lets go.
"""

from __future__ import annotations

import logging
import os
import socket
from typing import NamedTuple

from mig.kernel import netlink
from mig.messages.migration import Taken
from mig.network.home_names import MOST, MOST_PORTS

log = logging.getLogger(__name__)

BACKLOG = 4096


class Name(NamedTuple):
    """See :attr:`Taken.names`."""

    name: bytes
    kind: int
    answers: bool
    ino: int


def names_of(taken: Taken) -> set[Name]:
    """Abstract ones only: we are root, and any other would be a file of this node."""
    return {n for n in map(Name._make, taken.names[:MOST]) if n.name[:1] == b"\0"}


class Placeholders:
    """In the network of process ``pid``; 0: the cell has no network of its own, and gets none of them."""

    def __init__(self, pid: int) -> None:
        self._pid = pid
        self.names: dict[Name, socket.socket] = {}
        self._ports: dict[tuple[int, str, int], socket.socket] = {}
        self.datagrams: set[int] = set()
        """The inodes of those of UDP, which the kernel lists among the guest's."""

    def have(self, taken: Taken, *, ports: bool = True) -> bool:
        """These and no others; whether all could be had."""
        if not self._pid:
            return True
        kinds = {socket.SOCK_STREAM: taken.ports, socket.SOCK_DGRAM: taken.datagrams} if ports else {}
        names, places = names_of(taken), {(int(kind), address, port) for kind, some in kinds.items() for address, port in some[:MOST_PORTS]}
        for n in self.names.keys() - names:
            self.names.pop(n).close()
        for place in self._ports.keys() - places:
            self._ports.pop(place).close()
        with netlink.within(self._pid):
            for n in names - self.names.keys():
                if s := _bound(socket.AF_UNIX, n.kind, n.name):
                    self.names[n] = s
                    if n.answers:
                        let_reach(s)
            for kind, address, port in places - self._ports.keys():  # they do not listen, and home sends no datagram to them
                if s := _bound(socket.AF_INET6 if ":" in address else socket.AF_INET, kind, (address, port)):
                    self._ports[kind, address, port] = s
        self.datagrams.clear()
        self.datagrams.update(os.fstat(s.fileno()).st_ino for place, s in self._ports.items() if place[0] == socket.SOCK_DGRAM)
        return len(self.names) + len(self._ports) == len(names) + len(places)

    def close(self) -> None:
        """Idempotent."""
        for s in (*self.names.values(), *self._ports.values()):
            s.close()
        self._pid, self.names, self._ports = 0, {}, {}


def let_reach(s: socket.socket) -> None:
    """The guest may connect or send to this unix socket, and we are to know as which user."""
    if s.type == socket.SOCK_DGRAM:
        s.setsockopt(socket.SOL_SOCKET, socket.SO_PASSCRED, 1)
    else:
        s.listen(BACKLOG)


def _bound(family: int, kind: int, where: bytes | tuple[str, int]) -> socket.socket | None:
    s = None
    try:
        s = socket.socket(family, kind | socket.SOCK_NONBLOCK)
        if family == socket.AF_INET6:
            s.setsockopt(socket.IPPROTO_IPV6, socket.IPV6_V6ONLY, 1)
        s.bind(where)
    except OSError as e:
        log.debug("%r of home has no place here: %s", where, e)  # the guest has it, or the cell has not that address
        if s is not None:
            s.close()
        return None
    return s
