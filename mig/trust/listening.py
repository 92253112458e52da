"""The addresses on which a node's processes listen for other nodes: one configured address, or all.

Without a configured address or interface, each peer reaches a node at the address nearest to that peer, so all listeners bind the
wildcard address. omdiscd decides, and leaves a flag file for agents, keepers and their helpers.
"""

from __future__ import annotations

import errno
import socket

from mig import paths

ANY = ("0.0.0.0", "::")
_MAPPED = "::ffff:"


def decide(everywhere: bool) -> None:
    """Set whether listeners opened from now on bind all addresses."""
    mark = paths.TRUST / "everywhere"
    if everywhere:
        mark.touch()
    else:
        mark.unlink(missing_ok=True)


def open_at(addr: str, port: int = 0, backlog: int = 64) -> socket.socket:
    """Open a blocking TCP listener on ``addr``, or on all addresses if omdiscd has decided so. Port 0 picks any. Raises ``OSError``."""
    if (paths.TRUST / "everywhere").exists():
        try:
            return socket.create_server(("::", port), family=socket.AF_INET6, backlog=backlog, dualstack_ipv6=True)
        except OSError as e:
            if e.errno not in (errno.EAFNOSUPPORT, errno.EADDRNOTAVAIL):
                raise
        addr = "0.0.0.0"  # a kernel without IPv6
    return socket.create_server((addr, port), family=socket.AF_INET6 if ":" in addr else socket.AF_INET, backlog=backlog)


def covers(listener: socket.socket, addr: str) -> bool:
    """Return whether ``listener`` receives connections to ``addr``."""
    return listener.getsockname()[0] in (*ANY, addr)


def plain(source: str) -> str:
    """Convert an IPv4-mapped IPv6 address, as a dual-stack listener reports it, to plain IPv4; leave others unchanged."""
    return source.removeprefix(_MAPPED) if "." in source else source
