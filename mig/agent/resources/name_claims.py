"""Binds at home the abstract unix socket names that a guest has bound in its cell.

Programs use such a name as a lock. Programs at home then find it in use, and so do other guests, whose cells mirror home's names. The
sockets do not listen.
"""

from __future__ import annotations

import dataclasses
import errno
import os
import socket

from mig import escaping
from mig.messages.home import Notice
from mig.messages.migration import Taken
from mig.network.home_names import MOST


class NameClaims:
    """The names of one guest, each with its socket type, because every type has its own namespace."""

    def __init__(self) -> None:
        self._epoch = 0
        self._held: dict[tuple[bytes, int], socket.socket] = {}
        self._reported: set[tuple[bytes, int]] = set()

    def update(self, epoch: int, names: list[tuple[bytes, int]]) -> list[Notice]:
        """Hold exactly the ``names`` of the cell of ``epoch``, unless there is a later cell. Return a notice for each new failure."""
        if epoch < self._epoch:
            return []
        self._epoch = epoch
        wanted = {(name, kind) for name, kind in names[:MOST] if name[:1] == b"\0"}  # a path would be created as root
        for key in self._held.keys() - wanted:
            self._held.pop(key).close()
        notices = []
        for key in sorted(wanted - self._held.keys()):
            try:
                self._held[key] = _bound(*key)
            except OSError as e:
                if key not in self._reported and len(self._reported) < MOST:
                    self._reported.add(key)
                    notices.append(_describe(key[0], e))
        return notices

    def others(self, taken: Taken) -> Taken:
        """Return ``taken`` without our sockets, whose placeholders would keep the guest from binding its names again."""
        ours = {os.fstat(s.fileno()).st_ino for s in self._held.values()}
        return dataclasses.replace(taken, names=[name for name in taken.names if name[3] not in ours])

    def close(self) -> None:
        """Release all names. Idempotent."""
        self.update(self._epoch, [])


def _bound(name: bytes, kind: int) -> socket.socket:
    s = socket.socket(socket.AF_UNIX, kind)
    try:
        s.bind(name)
        if kind == socket.SOCK_DGRAM:
            s.shutdown(socket.SHUT_RD)  # a sender gets EPIPE, instead of losing its datagram here
    except OSError:
        s.close()
        raise
    return s


def _describe(name: bytes, error: OSError) -> Notice:
    what = "it has bound the unix socket name " + escaping.shown(os.fsdecode(name).replace("\0", "@"))
    if error.errno == errno.EADDRINUSE:
        text = f"{what}, and so has a program at home or another guest: the two did not exclude each other"
    else:
        text = f"{what}, which excludes nobody because it cannot be bound at home ({error.strerror or error})"
    return Notice(kind="error", text=f"{text}; run it at home (mosrun -h)", unreliable=error.errno == errno.EADDRINUSE, prints=True)
