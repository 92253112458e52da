"""The base class of the keeper's ends of a guest's pipes."""

from __future__ import annotations

from collections.abc import Callable

from mig.channels.frames import Kind
from mig.channels.link import Link


class CellPipe:
    """The base class for both directions of the keeper's end of a pipe; :func:`mig.channels.cell_pipe.cell_pipe` creates one.

    The object owns ``fd``, the keeper's end, and makes it non-blocking (the guest's end is another description). No other process may
    hold a copy. ``ends()`` returns whether the guest is exiting or lost; the closing of its end is then not reported, because the exit
    implies it or a restart reopens it. ``on_lost(error)`` is called when the connection to the home agent is lost.
    """

    def __init__(self, link: Link, ends: Callable[[], bool]) -> None:
        self._link = link
        self._ends = ends
        self._withheld: Kind | None = None

    def start(self) -> None:
        """Start forwarding data, because the guest runs in this cell now."""
        self._link.start()

    async def drain(self) -> None:
        """Send the frozen guest's remaining output, and wait until the home agent has all of it.

        Raises ``ConnectionError`` if the connection is lost.
        """

    def rest(self) -> bytes:
        """Remove and return the frozen guest's unread input, for the next cell's ``prefix``. :meth:`resume` puts it back."""
        return b""

    def resume(self) -> None:
        """Resume forwarding after an aborted move."""

    async def sync(self) -> None:
        """Wait until the home agent knows all that the running guest has written or read so far. Raises ``ConnectionError``."""
        raise NotImplementedError

    def report_close(self) -> None:
        """Report a close of the guest's end that was withheld while its root exited, because the guest turns out to live on."""
        if self._withheld is not None:
            self._link.send(self._withheld)
            self._withheld = None

    def _on_close(self, report: Kind) -> None:
        self._withheld = report
        if not self._ends():
            self.report_close()

    async def finish(self) -> None:
        """Send the exited guest's remaining output, and wait until the home agent has acknowledged the end of the stream.

        Raises ``ConnectionError`` if the connection is lost.
        """
        await self._link.request(Kind.FIN)

    def close(self) -> None:
        """Close everything, at once; idempotent."""
        self._link.close()
