"""The keeper's end of a guest's connection to a service at home (:mod:`mig.channels.sockets`)."""

from __future__ import annotations

import socket
import struct
from collections.abc import Callable, Iterable

from mig.channels.sockets import SocketEnd, find

_LENGTH = struct.Struct("<I")


class CellSocket:
    """``end``: what the guest's socket, ``key`` as in /proc/PID/fd, is connected to; ``connection``: to the home agent.

    ``prefix``: what the guest had not read where it was before, as :meth:`rest` gave it.  ``pids``: the guest's processes as this node
    numbers them.  ``on_closed``, ``on_lost``: as of :class:`SocketEnd`.
    """

    def __init__(
        self,
        end: socket.socket,
        connection: socket.socket,
        key: str,
        prefix: bytes,
        pids: Callable[[], Iterable[int]],
        on_closed: Callable[[], None],
        on_lost: Callable[[Exception], None],
    ) -> None:
        self._end = SocketEnd(end, on_closed=on_closed, on_lost=on_lost)
        self._connection, self._key, self._pids = connection, key, pids
        self._unread = _unpack(prefix)

    def start(self) -> None:
        """The guest runs here from now on."""
        self._end.put_back(self._unread)
        self._end.attach(self._connection)
        self._unread = []

    async def drain(self) -> None:
        """As :meth:`SocketEnd.drain`."""
        await self._end.drain()

    def rest(self) -> bytes:
        """The guest stands still: the input that it has not read.  :meth:`resume` puts it back."""
        self._unread = self._end.take_back(find(self._pids(), self._key))
        return b"".join(_LENGTH.pack(len(m)) + m for m in self._unread)

    def resume(self) -> None:
        """The move was given up, the guest runs on here."""
        self._end.put_back(self._unread)
        self._unread = []
        self._end.resume()

    async def finish(self) -> None:
        """As :meth:`SocketEnd.finish`."""
        await self._end.finish()

    def hang_up(self) -> None:
        """As :meth:`SocketEnd.hang_up`."""
        self._end.hang_up()

    def close(self) -> None:
        """Close everything; idempotent."""
        self._end.close()
        self._connection.close()


def _unpack(prefix: bytes) -> list[bytes]:
    out, at = [], 0
    while at + _LENGTH.size <= len(prefix):
        (n,) = _LENGTH.unpack_from(prefix, at)
        at += _LENGTH.size
        out.append(prefix[at : at + n])
        at += n
    return out
