"""What a host may open beyond its guest's own permissions: the files that the guest already holds."""

from __future__ import annotations

from typing import Protocol

from mig.homefs.guest import Guest, Key, OriginalFiles
from mig.homefs.mount import Mount


class Server(Protocol):
    """The part of :class:`mig.homefs.server.HomeServer` that knows which files the guest holds."""

    guest: Guest
    held: OriginalFiles

    def access(self, key: Key, but: Mount | None = None) -> int | None: ...
    def note(self, host: str, what: str) -> None: ...


class MountRights:
    """The access that one mount gets because the guest holds a file in its frozen original or on another mount."""

    def __init__(self, server: Server, mount: Mount, host: str) -> None:
        self._server, self._mount, self._host = server, mount, host

    @property
    def guest(self) -> Guest:
        """The guest's ids."""
        return self._server.guest

    def access(self, key: Key) -> int | None:
        """Return the access bits with which the guest holds the file outside this mount (:meth:`HomeServer.access`)."""
        return self._server.access(key, self._mount)

    def holds(self, key: Key) -> bool | None:
        """Return True if the guest holds the file, False if it is only an ancestor of a held file, else None."""
        if self.access(key) is not None:
            return True
        return False if key in self._server.held.holdings().ancestors else None

    def uses(self, node: int) -> None:
        """Add ``node`` to the access log."""
        self._mount.uses(node)

    def refuse(self, what: str) -> None:
        """Count and log a refused request."""
        self._server.note(self._host, what)
