"""The base class of the home agent's ends of a guest's pipes.

The agent keeps home's real descriptor for the guest's whole life, and gets a new connection for each cell in which the guest runs (each
epoch). If the host dies, the guest restarts from a checkpoint mark, the position of a checkpoint in the stream: see
:meth:`HomePipe.rewind`.
"""

from __future__ import annotations

import asyncio
import os
import socket
from collections.abc import Callable

from mig.channels.frames import Kind
from mig.channels.link import Link


def nothing(*_: object) -> None:
    """Do nothing; the default callback."""


class HomePipe:
    """The home agent's end of one direction of a pipe; :func:`mig.channels.home_pipe.home_pipe` creates one.

    The object owns ``fd``, a copy of the guest's descriptor (``pidfd_getfd``). Other processes at home share its open file description,
    so I/O goes through a separate one.

    ``on_closed()`` is called when the guest has closed its last descriptor of the pipe; the deputy must then close its own, or processes
    at home would never notice. ``on_lost(error)`` is called when the current epoch's connection is lost although the guest did not exit.
    """

    def __init__(self, fd: int, on_closed: Callable[[], None], on_lost: Callable[[Exception], None]) -> None:
        self.fd = fd
        self._on_closed, self._on_lost_cb = on_closed, on_lost
        self._link: Link | None = None
        self._gone: asyncio.Event = asyncio.Event()
        self.closed = False
        """Whether the guest or the processes at home have closed the pipe, so that no more data flows."""

    def attach(self, sock: socket.socket) -> None:
        """Connect the pipe to the guest's new cell, whose keeper is at the other end of ``sock``. Undoes :meth:`hold`."""
        raise NotImplementedError

    async def hold(self) -> None:
        """Stop forwarding input, and wait until all forwarded input has reached the keeper. Output continues.

        Raises ``ConnectionError`` if the connection is lost.
        """

    def resume(self) -> None:
        """Resume forwarding to the same cell after an aborted move."""

    def mark(self, number: int) -> None:
        """Set checkpoint mark ``number`` at the current position. The guest must be frozen, its input held and its output drained."""
        raise NotImplementedError

    def forget(self, before: int) -> None:
        """Discard the checkpoint marks with numbers below ``before``; -1 discards all."""
        raise NotImplementedError

    def has(self, mark: int) -> bool:
        """Return whether the stream can be rewound to this checkpoint mark."""
        raise NotImplementedError

    def rewind(self, to: int) -> None:
        """Rewind to checkpoint mark ``to`` after the cell was lost; the next :meth:`attach` connects the restarted guest.

        Input since the mark is replayed, and repeated output is dropped. Later marks are discarded.
        """
        raise NotImplementedError

    def detach(self) -> None:
        """Stop proxying, because a cell at home uses the real descriptor. :meth:`attach` takes over again."""
        if self._link is not None:
            self._link.close()
            self._link = None

    @property
    def idle(self) -> bool:
        """Whether nothing is buffered, so that a guest that comes home may get the real descriptor."""
        return True

    async def synced(self) -> None:
        """Wait until the output that has arrived so far has reached home's descriptor, however much more arrives meanwhile."""

    async def finished(self) -> None:
        """Wait until all output of the exited guest has reached home's descriptor, or that has no reader left."""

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
        if not self._gone.is_set():  # otherwise the guest has exited, and its keeper is exiting too
            self._gone.set()
            self._on_lost_cb(e)


def placeholder_pipe(direction: str) -> int:
    """Return a pipe descriptor without a peer, for a pipe that the guest had closed but has open again after a restart."""
    r, w = os.pipe2(os.O_CLOEXEC)
    mine, others = (r, w) if direction == "r" else (w, r)
    os.close(others)
    return mine
