"""A part's connection to the agent of the guest from which it was split off."""

from __future__ import annotations

import asyncio
import contextlib
import os
import socket
from collections.abc import Awaitable, Callable

from mig import paths, timeouts, wire
from mig.errors import CannotMove, MigError
from mig.messages import departure, home, split
from mig.messages.children import ChildSignal
from mig.messages.message import Message, read


class ParentLink:
    """The connection of one agent to its parent guest's agent. It does nothing unless the guest is a part."""

    def __init__(self) -> None:
        self._sock: socket.socket | None = None
        self._lock = asyncio.Lock()
        self.agent = 0
        """The PID of the other agent, or 0 if the guest is not a part."""
        self.watches_parent = False
        """See :attr:`mig.messages.split.Offer.watches_parent`."""
        self._orphaned, self._is_late = asyncio.Event(), False

    async def open(self, parent: int, pid: int) -> split.Offer:
        """Ask the agent of guest ``parent`` for its child ``pid``. Raises :class:`MigError`."""
        self._sock, theirs = socket.socketpair()
        self._sock.setblocking(False)
        try:
            with theirs, socket.socket(socket.AF_UNIX, socket.SOCK_STREAM | socket.SOCK_NONBLOCK) as control:
                await asyncio.get_running_loop().sock_connect(control, str(paths.AGENTS / f"{parent}.sock"))
                self.agent = int.from_bytes(control.getsockopt(socket.SOL_SOCKET, socket.SO_PEERCRED, 12)[:4], "little")
                await wire.asend(control, **split.Split(pid=pid, agent=os.getpid(), fd=theirs.fileno()).to_map())
                hint = f"move the whole guest: migrate {parent} NODE"
                if read(await asyncio.wait_for(wire.arecv(control), timeouts.AGENT()), split.Accepted) is None:
                    raise CannotMove(f"guest {parent} was started by an older version, which cannot split it", hint=hint)
            m = await wire.arecv(self._sock)
        except (OSError, EOFError) as e:
            raise CannotMove(f"guest {parent}, to which process {pid} belongs, has exited or does not respond") from e
        if refusal := read(m, departure.Moved):
            raise MigError.from_wire(refusal.error)
        offer = split.Offer.from_map(m)
        self.watches_parent = bool(offer.watches_parent)
        return offer

    async def move(
        self, order: departure.Move, on_report: Callable[[departure.Progress | departure.Doubt | ChildSignal | split.GivenAway], None],
        expire: Callable[[], Awaitable[object]],
    ) -> departure.Moved | None:  # fmt: skip
        """Have the parent's keeper move the part, and return the outcome; None if the parent guest was lost before it was known."""
        assert self._sock is not None
        await self.tell(order)
        with contextlib.suppress(OSError, EOFError):
            while True:
                m = await wire.arecv(self._sock)
                match read(m, departure.Moved, departure.Progress, departure.Doubt, ChildSignal, split.SyncPart, split.GivenAway):
                    case departure.Moved() as outcome:
                        return outcome
                    case split.SyncPart():
                        await expire()
                        await self.tell(departure.Expired())
                    case departure.Progress() | departure.Doubt() | ChildSignal() | split.GivenAway() as report:
                        on_report(report)
        return None

    async def listen(self, signal_group: Callable[[home.Signal], None]) -> None:
        """After the split, pass on each signal that the parent guest sends to the part's process group, until that guest has ended."""
        assert self._sock is not None
        with contextlib.suppress(OSError, EOFError):
            while True:
                match read(await wire.arecv(self._sock), home.Signal, split.Orphaned):
                    case home.Signal() as m:
                        signal_group(m)
                    case split.Orphaned(is_late=is_late):
                        self._is_late = is_late
                        self._orphaned.set()
        self._orphaned.set()

    @property
    def is_orphan(self) -> bool:
        """Whether the part's parent has exited, or its guest has ended."""
        return self._orphaned.is_set()

    async def wait_until_orphaned(self) -> bool:
        """Wait until the part's parent has exited, or its guest has ended. Return whether that was before the part asked for a signal."""
        was_orphan = self._orphaned.is_set()
        await self._orphaned.wait()
        return was_orphan or self._is_late

    async def tell(self, m: Message) -> None:
        """Send a message, unless the parent guest has ended."""
        if self._sock is not None:
            async with self._lock:
                with contextlib.suppress(OSError):
                    await wire.asend(self._sock, **m.to_map())

    def close(self) -> None:
        """Close the connection; idempotent."""
        if self._sock is not None:
            self._sock.close()
            self._sock = None
