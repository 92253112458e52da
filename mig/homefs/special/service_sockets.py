"""Unix sockets of services at home, as the guest's host finds them.

To connect, a kernel looks for a socket of its own that is bound to the inode of the name.  So before a host hears of such a name, its
keeper binds a socket of the same type there: in the directory ``/.cell``, by a name that stands for the same inode (:meth:`Offered.node`).
The home agent joins what connects to it with the service (:mod:`mig.agent.resources.services`).  The host asks for such a name each time
it is used,
so a service that has ended refuses connections as it does at home.
"""

from __future__ import annotations

import errno
import itertools
import os
import socket
import threading
from collections.abc import Callable
from dataclasses import dataclass
from functools import partial
from typing import Protocol

from mig.channels.desktop import WAYLAND
from mig.inspect.sockets import UnixDiag

MOST = 512
"""Sockets that one host has of ours at a time; the oldest go first."""


class Offer(Protocol):
    """Have the host's keeper bind a socket of type ``kind`` to the name ``number``, or close it (0).  ``then`` is called with True when it
    has, in any thread."""

    def __call__(self, number: int, kind: int, then: Callable[[bool], None]) -> None: ...


def nobody_offers(number: int, kind: int, then: Callable[[bool], None]) -> None:
    """For a server without a home agent."""
    then(False)


class Files:
    """The files of all that is offered, on all hosts: by the number under which they are, open (``O_PATH``) as long as they are."""

    def __init__(self) -> None:
        self._numbers = itertools.count(1)
        self._fds: dict[int, int] = {}

    def add(self, fd: int) -> int:
        """The number of a file; ``fd`` is duplicated."""
        number = next(self._numbers)
        self._fds[number] = os.dup(fd)
        return number

    def fd(self, number: int) -> int:
        """-1 for none."""
        return self._fds.get(number, -1)

    def remove(self, number: int) -> None:
        """Idempotent."""
        if (fd := self._fds.pop(number, -1)) >= 0:
            os.close(fd)


@dataclass
class _Name:
    """One socket of ours on the host: the number of its name, its type, and who waits until it is bound."""

    number: int
    kind: int
    waiting: list[Callable[[], None]] | None


class Offered:
    """What one host has been offered."""

    def __init__(self, files: Files, offer: Offer) -> None:
        self._files, self._offer = files, offer
        self._names: dict[int, _Name] = {}  # by node
        self._lock = threading.Lock()

    def found(self, node: int, fd: int, then: Callable[[], None]) -> None:
        """The guest, as which this thread acts, has looked up a socket; ``then`` is called when its host may hear of it."""
        kind = _answers(fd)
        with self._lock:
            name = self._names.get(node)
            if name is not None and name.waiting is not None:
                name.waiting.append(then)
                return
            known = name.kind if name is not None else 0
        if known == kind:
            return then()
        if name is None:
            return self._bind(node, fd, kind, then)
        self._withdraw(node, partial(self._bind, node, fd, kind, then) if kind else then)

    def _bind(self, node: int, fd: int, kind: int, then: Callable[[], None]) -> None:
        name = _Name(self._files.add(fd), kind, [then])
        with self._lock:
            self._names[node] = name
            oldest = next(iter(self._names)) if len(self._names) > MOST else 0
        if oldest:
            self._withdraw(oldest, lambda: None)

        def done(bound: bool) -> None:
            with self._lock:
                waiting, name.waiting = name.waiting or [], None
            if not bound:
                self._forget(node)
            for t in waiting:
                t()

        self._offer(name.number, kind, done)

    def _withdraw(self, node: int, then: Callable[[], None]) -> None:
        if name := self._forget(node):
            self._offer(name.number, 0, lambda _: then())
        else:
            then()

    def _forget(self, node: int) -> _Name | None:
        with self._lock:
            name = self._names.pop(node, None)
        if name is not None:
            self._files.remove(name.number)
        return name

    def node(self, name: bytes) -> int:
        """The node for which ``name`` in ``/.cell`` stands; raises ``OSError`` when it stands for none."""
        with self._lock:
            for node, n in self._names.items():
                if name == b"%d" % n.number:
                    return node
        raise OSError(errno.EPERM, "nothing of this name is offered")

    def close(self) -> None:
        """The host is gone."""
        for node in list(self._names):
            self._forget(node)


def _answers(fd: int) -> int:
    """The type of the socket that is bound to this file and to which the guest may connect, 0 for none.

    A datagram socket tells without making a connection.
    """
    if WAYLAND.search(os.readlink(f"/proc/self/fd/{fd}")):
        return 0  # its first window would end the connection; who is refused at once takes X11
    with socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM) as s:
        try:
            s.connect(f"/proc/self/fd/{fd}")
        except OSError as e:
            if e.errno != errno.EPROTOTYPE:
                return socket.SOCK_DGRAM if e.errno == errno.EPERM else 0  # it hears somebody else only
        else:
            return socket.SOCK_DGRAM
    diag = UnixDiag(os.getpid())
    try:
        return diag.listening(os.stat(fd).st_ino)
    finally:
        diag.close()
