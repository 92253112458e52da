"""Placeholder sockets in a cell for the abstract names and ports that programs at home use (:mod:`mig.network.home_names`).

The guest then finds those names and ports in use, and can connect to the names. A name or port that the guest bound first stays its own
until it closes the socket.
"""

from __future__ import annotations

import logging
import os
import socket
from typing import NamedTuple

from mig.kernel import netlink
from mig.messages.migration import Taken
from mig.network.home_names import MOST, MOST_PORTS, abstract
from mig.network.own_datagrams import PLACEHOLDER

log = logging.getLogger(__name__)

BACKLOG = 4096


class Name(NamedTuple):
    """One Unix socket name that is bound at home, as listed in :attr:`Taken.names`."""

    name: bytes
    kind: int
    answers: bool
    ino: int


def names_of(taken: Taken) -> set[Name]:
    """Return the abstract names in ``taken``. Path names are skipped, because binding one as root would create a file on this node."""
    return {n for n in map(Name._make, taken.names[:MOST]) if n.name[:1] == b"\0"}


class Placeholders:
    """The placeholder sockets in the network namespace of process ``pid``. ``pid`` is 0 if the cell shares the node's, and gets none."""

    def __init__(self, pid: int) -> None:
        self._pid = pid
        self.names: dict[Name, socket.socket] = {}
        self._ports: dict[tuple[int, str, int], socket.socket] = {}
        self.datagrams: set[int] = set()
        """Inodes of the UDP placeholders, which the kernel lists among the guest's sockets."""

    def have(self, taken: Taken, *, ports: bool = True) -> bool:
        """Bind and close placeholders to match ``taken``. Return whether all could be bound."""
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
                    elif n.kind == socket.SOCK_DGRAM:
                        s.shutdown(socket.SHUT_RD)  # a sender gets EPIPE, as at home
            for kind, address, port in places - self._ports.keys():  # they do not listen, and home sends no datagram to them
                if s := _bound(socket.AF_INET6 if ":" in address else socket.AF_INET, kind, (address, port)):
                    self._ports[kind, address, port] = s
        self.datagrams.clear()
        self.datagrams.update(os.fstat(s.fileno()).st_ino for place, s in self._ports.items() if place[0] == socket.SOCK_DGRAM)
        return len(self.names) + len(self._ports) == len(names) + len(places)

    def guests_names(self) -> tuple[list[tuple[bytes, int]], set[int]]:
        """Return the abstract names that the guest holds, each with its socket type, and the inodes of all its sockets that have one."""
        held, named = abstract(self._pid) if self._pid else ([], {})
        homes = {n.name for n in self.names}
        found = {(name, kind) for name, kind, _, _ in held} - {(n.name, n.kind) for n in self.names}
        return sorted(found), {inode for inode, name in named.items() if name not in homes or any(name == n for n, _ in found)}

    def close(self) -> None:
        """Close all placeholders. Idempotent."""
        for s in (*self.names.values(), *self._ports.values()):
            s.close()
        self._pid, self.names, self._ports = 0, {}, {}


def let_reach(s: socket.socket) -> None:
    """Make a Unix socket accept the guest's connections or datagrams, with the sender's credentials."""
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
        if family != socket.AF_UNIX:
            s.setsockopt(socket.SOL_SOCKET, socket.SO_MARK, PLACEHOLDER)
        s.bind(where)
    except OSError as e:
        log.debug("cannot bind a placeholder for home's %r: %s", where, e)  # the guest has it, or the cell has not that address
        if s is not None:
            s.close()
        return None
    return s
