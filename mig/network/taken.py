"""What programs at home have taken: abstract names of unix sockets, and TCP ports.  A cell has the same (:mod:`mig.cell.taken`).

No kernel tells when one is taken, nor lets anybody know that a guest asks for one, so home looks again and again.
"""

from __future__ import annotations

import asyncio
import contextlib
import re
import socket
import struct
import time
from collections.abc import Callable, Container, Iterator

from mig.kernel.netlink import SOCK_DIAG, Netlink, attributes
from mig.messages.home import InUse
from mig.messages.moving import Taken

MOST = 256
"""Names, and ports: each costs the keeper a descriptor."""
_LOOK_S, _SHARE = 0.2, 0.005
"""Seconds between two looks, and more where those would take more than this share of a CPU."""
_BY_FAMILY = 20
_ESTABLISHED, _LISTEN = 1, 10
_SHOW_NAME, _NAME, _V6ONLY = 1, 0, 11
_KERNELS = re.compile(rb"\0[0-9a-f]{5}")
"""A name that the kernel has chosen for a client."""


def now(own: Container[int] = ()) -> Taken:
    """All but the guest's ``own`` ports."""
    names, ports = [], []
    with contextlib.suppress(FileNotFoundError), contextlib.closing(Netlink(SOCK_DIAG)) as link:  # a kernel without that part of sock_diag
        names = sorted(_names(link), key=lambda n: (not n[2], n))
        ports = sorted({p for p in _ports(link) if p[1] not in own}, key=lambda p: (p[1], p))
    return Taken(names=names[:MOST], ports=ports[:MOST])


async def follow(look: Callable[[], Taken], tell: Callable[[InUse], None], wanted: Callable[[], bool]) -> None:
    """Tell how it is, and each change, as long as that is ``wanted``."""
    told = None
    while wanted():
        began = time.thread_time()
        if (found := look()) != told:
            tell(InUse(taken=found))
            told = found
        await asyncio.sleep(max(_LOOK_S, (time.thread_time() - began) / _SHARE))


def _names(link: Netlink) -> Iterator[tuple[bytes, int, bool, int]]:
    for _, m in link.dump(_BY_FAMILY, struct.pack("=B3xIII8x", socket.AF_UNIX, 0xFFFFFFFF, 0, _SHOW_NAME)):
        kind, state = m[1], m[2]
        if state == _ESTABLISHED and kind != socket.SOCK_DGRAM:  # an accepted connection has its listener's name
            continue
        name = dict(attributes(m[16:])).get(_NAME, b"")
        if name[:1] == b"\0" and (state == _LISTEN or not _KERNELS.fullmatch(name)):
            yield name, kind, state == _LISTEN or kind == socket.SOCK_DGRAM, int.from_bytes(m[4:8], "little")


def _ports(link: Netlink) -> Iterator[tuple[str, int]]:
    for family, size in ((socket.AF_INET, 4), (socket.AF_INET6, 16)):
        for _, m in link.dump(_BY_FAMILY, struct.pack("=BBBxI48x", family, socket.IPPROTO_TCP, 0, 1 << _LISTEN)):
            address, port = socket.inet_ntop(family, m[8 : 8 + size]).removeprefix("::ffff:"), int.from_bytes(m[4:6], "big")
            yield address, port
            if address == "::" and dict(attributes(m[72:])).get(_V6ONLY) == b"\0":
                yield "0.0.0.0", port
