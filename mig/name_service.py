"""What a guest needs to know of the daemons that resolve users, groups and hosts for the C library: SSSD, nscd and the like.

Nearly every program is their client without knowing it. SSSD and nscd share a cache with their clients by mapping it, which two machines
cannot do, and SSSD's clients keep their connection open, which a checkpoint cannot hold. Both are optional: a client without the cache asks
on the socket, and one whose connection has ended makes another. This module does no I/O.
"""

from __future__ import annotations

import re
import struct

SSSD_CACHES = frozenset((b"passwd", b"group", b"initgroups", b"sid"))
"""The last components of the paths of SSSD's caches."""
_SSSD_CACHE = re.compile(r"/var/lib/sss/mc/(passwd|group|initgroups|sid)( \(deleted\))?")
_NSCD_CACHE = re.compile(r"(/var/(cache|db|lib|run)|/run)/nscd/(passwd|group|hosts|services|netgroup|db\w{6})( \(deleted\))?")
_SSSD_SOCKET = "/var/lib/sss/pipes/nss"
_NSCD_SOCKET = re.compile(r"(/var)?/run/nscd/socket")
_NSLCD_SOCKET = re.compile(r"(/var)?/run/nslcd/socket")
_USERDB_SOCKET = re.compile(r"/run/systemd/userdb/[^/]+")
PATHS = (
    "/etc/nsswitch.conf", "/etc/passwd", "/etc/group", _SSSD_SOCKET, "/var/lib/sss/mc", "/var/run/nscd/socket",
    "/var/run/nslcd/socket",
)  # fmt: skip
"""What the first lookup of a user may need."""

_NSCD_HEADER = struct.Struct("=8xi28xi76x")  # gc_cycle, and the number of hash buckets, which follow it
_PAGE = 4096

_SSSD_HEADER = struct.Struct("=4xI8x")  # a request's command
_VERSION_REPLY = _SSSD_HEADER.size + 4
_ENUMERATIONS = {first + step: first for first in (0x13, 0x23, 0x54, 0x61, 0x73, 0xA3) for step in range(3)}
"""SSSD's commands for setpwent, getpwent and endpwent, and likewise for groups, hosts, netgroups, networks and services; each with the
first of its three.
"""


def is_sssd_cache(path: str) -> bool:
    """Return whether ``path``, as /proc shows it, is one of SSSD's caches. Its clients open these themselves."""
    return _SSSD_CACHE.fullmatch(path) is not None


def is_cache(path: str) -> bool:
    """Return whether ``path``, as /proc shows it, is a cache of SSSD or nscd."""
    return is_sssd_cache(path) or _NSCD_CACHE.fullmatch(path) is not None


def invalid_cache(path: str) -> bytes:
    """Return the first page of a cache that its clients abandon, even in the middle of a lookup. Nothing stands for zeros, as in the rest.

    Clients of both daemons expect the cache to change under them. SSSD's verify each record. Those of nscd discard what they have read if
    ``gc_cycle`` has changed, and map the cache anew if its timestamp is old.
    """
    return b"" if is_sssd_cache(path) else _NSCD_HEADER.pack(-1, 1).ljust(_PAGE, b"\xff")


def is_socket(path: str) -> bool:
    """Return whether ``path`` is the socket of a name service, whose requests change nothing."""
    return is_directory_service(path) or offers_cache(path) or _USERDB_SOCKET.fullmatch(path) is not None


def is_directory_service(path: str) -> bool:
    """Return whether ``path`` is the socket of a name service without which the C library does not know the site's users."""
    return path == _SSSD_SOCKET or _NSLCD_SOCKET.fullmatch(path) is not None


def offers_cache(path: str) -> bool:
    """Return whether the service at ``path`` answers with a descriptor that its clients can do without."""
    return _NSCD_SOCKET.fullmatch(path) is not None


class SssdSession:
    """The state of a connection to SSSD, which has been followed from its start. Requests and replies alternate."""

    def __init__(self) -> None:
        self._header, self._replied = b"", 0
        self._enumerations: set[int] = set()

    @classmethod
    def to(cls, path: str) -> SssdSession | None:
        """Return the state of a new connection to the socket ``path``, if that is SSSD's."""
        return cls() if path == _SSSD_SOCKET else None

    def on_request(self, data: bytes) -> None:
        """Follow the next bytes that the client has sent."""
        if len(self._header) < _SSSD_HEADER.size:
            self._header += data[: _SSSD_HEADER.size - len(self._header)]
            if len(self._header) == _SSSD_HEADER.size and (first := _ENUMERATIONS.get(command := _SSSD_HEADER.unpack(self._header)[0])):
                self._enumerations.discard(first) if command == first + 2 else self._enumerations.add(first)

    def on_reply(self, data: bytes) -> None:
        """Follow the next bytes that SSSD has sent."""
        self._header = b""
        self._replied += len(data)

    @property
    def may_end(self) -> bool:
        """Whether the client would get the same answers if its further writes failed with EPIPE.

        It then repeats the request on a new connection, but only once, and not the exchange of versions with which each begins. An
        enumeration would start again.
        """
        return self._replied > _VERSION_REPLY and not self._enumerations
