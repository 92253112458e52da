"""The keeper's end of a guest's connection to a service at home (:mod:`mig.channels.sockets`)."""

from __future__ import annotations

import contextlib
import socket
import struct
from collections.abc import Callable, Iterable

from mig import losses
from mig.channels.link import Barrier
from mig.channels.sockets import SocketEnd, find

_LENGTH = struct.Struct("<I")
_RESET = b"R"
"""Follows the unread input if a reset does. An older version ignores it."""


class CellSocket:
    """The keeper's end of one proxied unix socket connection.

    ``end`` is the peer of the guest's socket, whose link in /proc/PID/fd is ``key``. ``connection`` leads to the home agent. ``prefix``
    is the unread input from the previous cell's :meth:`rest`. ``pids`` returns the guest's PIDs on this node. For ``on_closed``,
    ``on_lost`` and ``barrier``, see :class:`SocketEnd`.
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
        barrier: Barrier | None = None,
    ) -> None:
        self._end = SocketEnd(end, on_closed=on_closed, on_lost=on_lost, on_reset=self._reset, barrier=barrier)
        self._connection, self._key, self._pids = connection, key, pids
        self._unread, self._end.is_reset = _unpack(prefix)

    def start(self) -> None:
        """Deliver the prefix and start forwarding, because the guest runs in this cell now."""
        self._end.put_back(self._unread)
        self._end.attach(self._connection)
        self._unread = []

    def _reset(self) -> None:
        """Make the guest read ECONNRESET in place of EOF, as it does if our socket is closed with unread data."""
        if (fd := find(self._pids(), self._key)) < 0:
            return
        with socket.socket(fileno=fd) as guests, contextlib.suppress(BlockingIOError):
            try:
                guests.send(b"\0", socket.MSG_DONTWAIT | socket.MSG_NOSIGNAL)
            except BrokenPipeError:  # it has shut down that direction
                what = "a service at home has closed its unix socket without reading all that it was sent"
                losses.report(f"{what}; at home the job would have got an error (ECONNRESET)")

    async def drain(self) -> None:
        """Wait until the home agent has everything that the frozen guest has sent."""
        await self._end.drain()

    def rest(self) -> bytes:
        """Remove and return the frozen guest's unread input. :meth:`resume` puts it back."""
        self._unread = self._end.take_back(find(self._pids(), self._key))
        return b"".join(_LENGTH.pack(len(m)) + m for m in self._unread) + _RESET * self._end.is_reset

    def resume(self) -> None:
        """Put the unread input back and resume forwarding after an aborted move."""
        self._end.put_back(self._unread)
        self._unread = []
        self._end.resume()

    async def finish(self) -> None:
        """Wait until the home agent has everything that the guest has sent, after its exit or its close."""
        await self._end.finish()

    @property
    def is_unconfirmed(self) -> bool:
        """Whether data that the guest has sent may still be on its way."""
        return self._end.is_unconfirmed

    def hang_up(self) -> None:
        """Close the connection at both ends."""
        self._end.hang_up()

    def close(self) -> None:
        """Close everything; idempotent."""
        self._end.close()
        self._connection.close()


def _unpack(prefix: bytes) -> tuple[list[bytes], bool]:
    out, at = [], 0
    while at + _LENGTH.size <= len(prefix):
        (n,) = _LENGTH.unpack_from(prefix, at)
        at += _LENGTH.size
        out.append(prefix[at : at + n])
        at += n
    return out, prefix[at:] == _RESET
