"""Make the unix sockets of services at home reachable from the guest's host.

On connect(2) a kernel looks for a local socket bound to the path's inode.  So before a LOOKUP of a socket is answered, the keeper binds
a proxy socket of the same type in ``/.cell``, under a name that resolves to the same inode (:meth:`SocketProxies.node`).  The home agent
forwards its connections to the service (:mod:`mig.agent.resources.services`).  These entries are never cached, so a service that has
exited refuses connections as it does at home.  The host may not check permissions, and would report a socket without a proxy as stale.
So the lookup of a forbidden socket fails with EACCES if its thread is connecting.
"""

from __future__ import annotations

import contextlib
import errno
import itertools
import os
import socket
import threading
from collections.abc import Callable
from dataclasses import dataclass
from functools import partial
from typing import Protocol

from mig import name_service
from mig.channels.desktop import WAYLAND
from mig.inspect.sockets import UnixDiag
from mig.os_errors import suppress_unless_shortage

MOST = 512
"""Maximum number of proxy sockets on one host; the oldest are closed first."""


class Offer(Protocol):
    """A callback that makes the keeper bind a proxy socket of type ``kind`` to the name ``number``, or close it if ``kind`` is 0.
    ``then`` receives True on success, in any thread.
    """

    def __call__(self, number: int, kind: int, then: Callable[[bool], None]) -> None: ...


def no_proxies(number: int, kind: int, then: Callable[[bool], None]) -> None:
    """Fail to bind a proxy socket, for a server without a home agent."""
    then(False)


class ServiceFiles:
    """``O_PATH`` descriptors of the service sockets that have a proxy on any host, by proxy number."""

    def __init__(self) -> None:
        self._numbers = itertools.count(1)
        self._fds: dict[int, int] = {}

    def add(self, fd: int) -> int:
        """Store a duplicate of ``fd`` and return its new proxy number."""
        number = next(self._numbers)
        self._fds[number] = os.dup(fd)
        return number

    def fd(self, number: int) -> int:
        """Return the descriptor for a proxy number, or -1."""
        return self._fds.get(number, -1)

    def remove(self, number: int) -> None:
        """Close the descriptor for a proxy number.  Idempotent."""
        if (fd := self._fds.pop(number, -1)) >= 0:
            os.close(fd)


@dataclass
class _Name:
    """One proxy socket on the host: its number, its type, and the callbacks that wait until it is bound."""

    number: int
    kind: int
    waiting: list[Callable[[], None]] | None


class SocketProxies:
    """The proxy sockets on one host."""

    def __init__(
        self, files: ServiceFiles, offer: Offer, is_connecting: Callable[[int, int, Callable[[bool], None]], None],
        warn: Callable[[str], None], *, is_replica: bool,
    ) -> None:  # fmt: skip
        """``is_connecting`` sends the query :data:`mig.homefs.callers.CONNECTS`.

        ``is_replica``: the files are a guard's copy of home's, whose sockets have no service. This node's name services stand in.
        """
        self._files, self._offer, self._is_connecting = files, offer, is_connecting
        self._warn, self._is_replica, self._missing = warn, is_replica, set[str]()
        self._names: dict[int, _Name] = {}  # by node
        self._lock = threading.Lock()

    def found(self, node: int, fd: int, path: str, tid: int, then: Callable[[bool], None]) -> None:
        """Update the proxy for a socket that the guest's thread ``tid`` has looked up, and tell ``then`` whether to fail with EACCES.

        Our thread must have the guest's credentials.  With ``tid`` 0 the lookup is not the guest's own.
        """
        is_ours = self._is_replica and name_service.is_socket(path)
        with contextlib.ExitStack() as opened:
            if is_ours:
                with suppress_unless_shortage():
                    opened.callback(os.close, fd := os.open(path, os.O_PATH | os.O_NOFOLLOW | os.O_CLOEXEC))
            try:
                kind, done = _answers(fd), partial(then, False)
            except PermissionError:
                kind, done = 0, partial(self._is_connecting, tid, 0, then) if tid else partial(then, False)
            if is_ours and tid and not kind and name_service.is_directory_service(path) and path not in self._missing:
                self._missing.add(path)
                self._warn(f"its guard has no name service at {path}, so it may have taken users or groups for unknown; check its results")
            self._update(node, fd, kind, done)

    def _update(self, node: int, fd: int, kind: int, then: Callable[[], None]) -> None:
        with self._lock:
            name = self._names.get(node)
            if name is not None and name.waiting is not None:
                name.waiting.append(then)
                return
            known = name.kind if name is not None else 0
        if known == kind:
            return then()
        self._withdraw(node, partial(self._bind, node, self._files.add(fd), kind, then) if kind else then)  # fd may be transient

    def _bind(self, node: int, number: int, kind: int, then: Callable[[], None]) -> None:
        name = _Name(number, kind, [then])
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
        """Return the node that ``name`` in ``/.cell`` resolves to.  Raises ``OSError`` if there is none."""
        with self._lock:
            for node, n in self._names.items():
                if name == b"%d" % n.number:
                    return node
        raise OSError(errno.EPERM, "nothing of this name is offered")

    def close(self) -> None:
        """Forget all proxies, because the host is gone."""
        for node in list(self._names):
            self._forget(node)


def _answers(fd: int) -> int:
    """Return the type of the socket bound to the file ``fd``, or 0.  Raises ``PermissionError`` if the guest may not connect to it.

    The probe is a datagram socket, so the service sees no connection.
    """
    if WAYLAND.search(os.readlink(f"/proc/self/fd/{fd}")):
        return 0  # the first window would break the connection; a client that is refused at once falls back to X11
    with socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM) as s:
        try:
            s.connect(f"/proc/self/fd/{fd}")
        except OSError as e:
            if e.errno == errno.EACCES:
                raise
            if e.errno != errno.EPROTOTYPE:
                return socket.SOCK_DGRAM if e.errno == errno.EPERM else 0  # EPERM: it is connected to another peer
        else:
            return socket.SOCK_DGRAM
    diag = UnixDiag(os.getpid())
    try:
        return diag.listening(os.stat(fd).st_ino)
    finally:
        diag.close()
