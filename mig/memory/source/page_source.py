"""The agent's or keeper's handle on its page source: starts the helper, sends it the layout, and restarts it if it dies."""

from __future__ import annotations

import asyncio
import contextlib
import dataclasses
import errno
import logging
import os
import socket
from typing import Any

from mig import spawn, wire
from mig.errors import MigError
from mig.kernel.fullio import pread_all
from mig.messages.message import read
from mig.messages.migration import MemorySource
from mig.messages.page_source import All, Begin, Done, Failed, FromDisk, Layout, Lost, Rounds, Saved, Standing
from mig.tasks import Tasks
from mig.trust import links, listening

log = logging.getLogger(__name__)

RESTARTS = 20
"""How often a dead helper is restarted. Repeated deaths have a cause that a restart does not cure."""
_FOLLOW_S = 2.0
"""Seconds between checks whether this node's address has changed."""
Ranges = list[tuple[int, int]]


class SourceLost(MigError):
    """The memory of the frozen original cannot be read any more."""


class PageSource:
    """One page source helper and its listening socket. The destination's pager needs ``addr``, ``port`` and ``token``."""

    def __init__(self, addr: str, node: int = 0) -> None:
        """Start the helper on ``addr``; blocks briefly. ``node`` is this node's ID, by which address changes are followed."""
        self.token = os.urandom(32)
        self.addr, self.node = links.addresses().of(node) or addr, node  # the caller's may be seconds old
        self._listener = listening.open_at(self.addr, backlog=16)
        self.port = int(self._listener.getsockname()[1])
        self._layout: Layout | FromDisk | None = None
        self._saved: dict[int, dict[int, bytes]] = {}
        self._fds: dict[int, tuple[int, int]] = {}  # mem and pagemap by index
        self._places: dict[int, int] = {}  # index by pid
        self._answers: asyncio.Queue[Done | Failed] = asyncio.Queue()
        self._all: asyncio.Future[All] = asyncio.get_running_loop().create_future()
        self._restarts = 0
        self._asking = False
        self._closed = False
        self._tasks = Tasks()
        self._start()
        self._tasks.spawn(self._follow())

    async def _follow(self) -> None:
        """Restart the helper on the new address, with the same port, whenever this node's address changes."""
        while True:
            await asyncio.sleep(_FOLLOW_S)
            addr = links.addresses().of(self.node)
            if self._layout is None or addr in ("", self.addr):
                continue
            if listening.covers(self._listener, addr):
                self.addr = addr
                continue
            try:
                listener = listening.open_at(addr, self.port, 16)
            except OSError as e:
                log.info("memory cannot be served on %s yet: %s", addr, e)
                continue
            self._listener.close()
            self._listener, self.addr = listener, addr
            self._process.kill()  # whoever reads from it notices, and starts the next

    def told(self, name: str, mode: str) -> MemorySource:
        """Describe this page source for the destination's pager. ``name`` is this node's name."""
        return MemorySource(mode=mode, node=self.node, name=name, addr=self.addr, port=self.port, token=self.token, signs=True)

    @property
    def pid(self) -> int:
        """The PID of the helper."""
        return self._process.pid

    def _start(self) -> None:
        ours, theirs = socket.socketpair()
        with theirs:
            fds = (theirs.fileno(), self._listener.fileno())
            self._process = spawn.start("mig.memory.source_main", *map(str, fds), fds=fds)
        wire.send(ours, **Begin(token=self.token).to_map())  # a small message into an empty socket
        ours.setblocking(False)
        self._sock = ours
        self._tasks.spawn(self._read(ours))

    async def _read(self, sock: socket.socket) -> None:
        with contextlib.suppress(EOFError, OSError):
            while True:
                match m := read(await wire.arecv(sock), All, Lost, Done, Failed):
                    case All() if not self._all.done():
                        self._all.set_result(m)
                    case Lost() if not self._all.done():
                        self._all.set_exception(SourceLost(m.why))
                    case Done() | Failed():
                        self._answers.put_nowait(m)
        if self._closed:
            return
        self._process.wait()
        log.warning("the page source ended with status %s", self._process.returncode)
        if self._asking:
            self._answers.put_nowait(Failed(error="the page source ended"))
        self._restarts += 1
        if self._layout is None or self._restarts > RESTARTS:
            if not self._all.done():
                self._all.set_exception(SourceLost("the page source ended"))
            return
        sock.close()
        self._start()
        await self._send(self._layout)

    async def _ask(self, m: Rounds | Saved | FromDisk) -> Done:
        await wire.asend(self._sock, **m.to_map())
        return await self._answer()

    async def _answer(self) -> Done:
        self._asking = True
        try:
            answer = await self._answers.get()
        finally:
            self._asking = False
        if isinstance(answer, Failed):
            raise SourceLost(answer.error)
        return answer

    async def rounds(self, wanted: Rounds) -> Done:
        """Run the pre-copy rounds, and return their statistics. Raises :class:`SourceLost`."""
        return await self._ask(wanted)

    def open(self, pids: list[int]) -> dict[int, int]:
        """Pin the address spaces of the frozen processes by opening their ``mem`` files. Return the index of each live process, by PID."""
        for index, pid in enumerate(pids):
            try:
                mem = os.open(f"/proc/{pid}/mem", os.O_RDONLY | os.O_CLOEXEC)
                self._fds[index] = (mem, os.open(f"/proc/{pid}/pagemap", os.O_RDONLY | os.O_CLOEXEC))
                self._places[pid] = index
            except (FileNotFoundError, ProcessLookupError):
                continue  # ended meanwhile
        return dict(self._places)

    async def layout(self, hidden: dict[int, Ranges], *, runs_on: bool = False) -> int:
        """Start serving the hidden ranges of the processes given to :meth:`open`. Raises :class:`SourceLost`.

        With ``runs_on``, the processes resume afterwards, so their dirty pages are copied first; the bytes copied are returned.
        """
        processes = [(self._places[pid], ranges) for pid, ranges in hidden.items()]
        layout = Layout(processes=processes, pids=[(self._places[pid], pid) for pid in hidden], runs_on=runs_on)
        if not runs_on:  # otherwise a restarted helper would read memory that has changed since
            self._layout = layout
        return (await self._send(layout)).bytes

    async def standing(self) -> None:
        """Tell the helper that the processes are frozen for a checkpoint, so that it starts copying. :meth:`layout` has the result."""
        with contextlib.suppress(OSError):
            await wire.asend(self._sock, **Standing().to_map())

    async def from_disk(self, directory: str, processes: list[Any]) -> None:
        """Serve the memory of a checkpoint, as :class:`FromDisk`.  Raises :class:`SourceLost`."""
        self._layout = FromDisk(directory=directory, processes=processes)
        await self._send(self._layout)

    async def _send(self, layout: Layout | FromDisk) -> Done:
        if isinstance(layout, FromDisk):
            return await self._ask(layout)
        saved = {i: list(pages.items()) for i, pages in self._saved.items()}
        await wire.asend(self._sock, **dataclasses.replace(layout, saved=saved).to_map())
        fds = [fd for index, _ in layout.processes for fd in self._fds[index]]
        for at in range(0, len(fds), 32):
            socket.send_fds(self._sock, [b"x"], fds[at : at + 32])
        return await self._answer()

    def read(self, index: int, addr: int, length: int) -> bytes:
        """Memory of one of the processes given to :meth:`open`; raises ``OSError``."""
        data = pread_all(self._fds[index][0], length, addr)
        if len(data) < length:
            raise ProcessLookupError(errno.ESRCH, "its address space is gone")
        return data

    async def save(self, index: int, pages: dict[int, bytes]) -> None:
        """Make the helper serve these contents for these pages, even if the process's memory changes afterwards."""
        self._saved.setdefault(index, {}).update(pages)
        with contextlib.suppress(ConnectionError, SourceLost):  # the helper has died; its replacement gets them with the layout
            await self._ask(Saved(pages=[(index, a, p) for a, p in pages.items()]))

    async def all(self) -> All:
        """Wait until the destination has everything; raises :class:`SourceLost`."""
        return await asyncio.shield(self._all)

    def close(self) -> None:
        """Kill the helper, and release the address spaces; idempotent."""
        if self._closed:
            return
        self._closed = True
        self._tasks.cancel()
        self._sock.close()
        self._process.kill()
        self._process.wait()
        self._listener.close()
        for pair in self._fds.values():
            for fd in pair:
                os.close(fd)
        self._fds.clear()
        if self._all.done() and not self._all.cancelled():
            self._all.exception()  # nobody may have asked
