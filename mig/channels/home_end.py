"""What the home agent's ends of the pipes of a guest have in common.

The agent keeps home's real descriptor for as long as the guest lives, and gets a new connection for every cell that the guest comes to run
in (an epoch).  A guest whose host has died goes on from a mark: :meth:`HomePipe.rewind`.
"""

from __future__ import annotations

import asyncio
import os
import socket
from collections.abc import Callable

from mig.channels.base import Link
from mig.channels.frames import Kind


def nothing(*_: object) -> None:
    """A callback that nobody asked for."""


class HomePipe:
    """One direction; :func:`mig.channels.home_pipe.home_pipe` makes one.

    ``fd`` is a copy of the guest's descriptor (``pidfd_getfd``), owned from now on; its description is shared with others at home, so that
    reading and writing go through a description of our own.
    ``on_closed()``: the guest has closed its last descriptor of the pipe: the deputy must close its own, or the world at home never knows.
    ``on_lost(error)``: the connection of the current epoch is gone, though the guest did not end.
    """

    def __init__(self, fd: int, on_closed: Callable[[], None], on_lost: Callable[[Exception], None]) -> None:
        self.fd = fd
        self._on_closed, self._on_lost_cb = on_closed, on_lost
        self._link: Link | None = None
        self._gone: asyncio.Event = asyncio.Event()
        self.closed = False
        """The guest has closed it, or the world at home has: nothing passes any more."""

    def attach(self, sock: socket.socket) -> None:
        """The guest runs in a new cell, whose keeper is at the other end of ``sock``; undoes :meth:`hold`."""
        raise NotImplementedError

    async def hold(self) -> None:
        """Pass no more input on; when it returns, all that was passed on has reached the keeper.  Output goes on.

        Raises ``ConnectionError`` when the connection is lost.
        """

    def resume(self) -> None:
        """The move was given up: go on with the same cell."""

    def mark(self, number: int) -> None:
        """The guest stands still, input is held, and all that it wrote has reached us: it may be put back to this moment."""
        raise NotImplementedError

    def forget(self, before: int) -> None:
        """Marks with smaller numbers are not needed any more; -1: none is."""
        raise NotImplementedError

    def has(self, mark: int) -> bool:
        """Whether the guest can be put back there."""
        raise NotImplementedError

    def rewind(self, to: int) -> None:
        """The cell is gone for good, and its guest goes on elsewhere from this mark: the next :meth:`attach` brings it.

        It is given the same input again, and what it repeats of its output goes nowhere.  Later marks are void.
        """
        raise NotImplementedError

    def detach(self) -> None:
        """The guest uses the real descriptor now (a cell at home without a proxy); :meth:`attach` takes over again."""
        if self._link is not None:
            self._link.close()
            self._link = None

    @property
    def idle(self) -> bool:
        """Nothing waits in memory: a guest that comes home may be given the real descriptor."""
        return True

    async def finished(self) -> None:
        """The guest has ended: return when all that it wrote has reached home's descriptor, or has no reader there any more."""

    def close(self) -> None:
        """Close everything, at once; idempotent."""
        self.detach()
        self._close_fd()

    def _close_fd(self) -> None:
        if self.fd >= 0:
            os.close(self.fd)
            self.fd = -1

    def _send(self, kind: Kind, payload: bytes = b"") -> None:
        if self._link is not None:
            self._link.send(kind, payload)

    def _lost(self, e: Exception) -> None:
        if not self._gone.is_set():  # else the guest has ended and its keeper goes
            self._gone.set()
            self._on_lost_cb(e)


def stand_in(direction: str) -> int:
    """A descriptor for a pipe that the guest has closed, and has again where it goes on: nobody is at its other end."""
    r, w = os.pipe2(os.O_CLOEXEC)
    mine, others = (r, w) if direction == "r" else (w, r)
    os.close(others)
    return mine
