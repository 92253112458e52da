"""A reply that has been held back may not be cached as if it were fresh.

The host's kernel starts a timeout when the reply arrives, so the entry would outlast home's record of it, and every wait for that timeout.
It also ignores the invalidation of a node that it does not have yet, which may have overtaken the reply.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator

from mig.homefs import protocol as p
from mig.homefs.node import S

_WITH_ENTRY = frozenset((p.LOOKUP, p.CREATE, p.MKDIR, p.MKNOD, p.SYMLINK, p.LINK))


def shorten(op: int, reply: bytes, held_s: float, is_overtaken: Callable[[int], bool]) -> bytes:
    """Return ``reply`` with its timeouts reduced by ``held_s``, or to zero for an entry whose node ``is_overtaken`` by an invalidation."""

    def rest(seconds: int, nanoseconds: int) -> tuple[int, int]:
        return divmod(max(0, seconds * S + nanoseconds - int(held_s * S)), S)

    if op in (p.GETATTR, p.SETATTR) and reply:
        return p.ATTR_OUT.pack(*rest(*p.ATTR_OUT.unpack_from(reply)[:2]), 0) + reply[p.ATTR_OUT.size :]
    if op not in _WITH_ENTRY and op != p.READDIRPLUS:
        return reply
    out = bytearray(reply)
    for at in _entries(reply) if op == p.READDIRPLUS else (0,):
        node, generation, *timeouts = p.ENTRY_OUT.unpack_from(reply, at)
        entry, attributes = ((0, 0), (0, 0)) if is_overtaken(node) else (rest(*timeouts[::2]), rest(*timeouts[1::2]))
        p.ENTRY_OUT.pack_into(out, at, node, generation, entry[0], attributes[0], entry[1], attributes[1])
    return bytes(out)


def _entries(listing: bytes) -> Iterator[int]:
    """Yield the offset of each entry in a reply to READDIRPLUS.  The attributes that may follow for the relay are shorter than one."""
    at = 0
    while at + p.ENTRY_SIZE + p.DIRENT.size <= len(listing):
        yield at
        length = p.DIRENT.unpack_from(listing, at + p.ENTRY_SIZE)[2]
        at += p.ENTRY_SIZE + p.DIRENT.size + length + -length % 8
