"""The dump helper: a process of its own, started before the freeze, that asks CRIU for one dump.

CRIU's RPC blocks, and inside a cell the request must come from the cell's own pid and mount namespace; so neither the agent nor the
keeper does it.  The helper is ready (CRIU started and linked, everything imported) when :meth:`Dumper.start` returns.
"""

from __future__ import annotations

import asyncio
import json
import logging
import os
import socket
from collections.abc import Awaitable, Collection
from typing import Self

from mig import spawn, timeouts, wire
from mig.criu.log import CriuError, CriuKilled
from mig.messages.dump_helper import Begin, Dump, Dumped, Failed, Forget, Forgotten, Look, Looked, Memory, Plain, Started
from mig.messages.message import M, read

log = logging.getLogger(__name__)


class Dumper:
    """One dump helper and its CRIU worker; good for one dump.  It is killed with the process that started it."""

    def __init__(self, process: spawn.Process, sock: socket.socket, end: int) -> None:
        self._process = process
        self._sock = sock
        self._end = end
        """Of a pipe that the helper and CRIU have open."""

    @classmethod
    async def start(cls, img_fd: int, *, cell_init: int | None = None, base: str | None = None) -> Self:
        """Start the helper; images will go to the directory ``img_fd``.

        ``cell_init`` is the pid (here) of a cell's first process: the helper then works in that cell's ipc, uts, pid and mount
        namespaces, pids are the cell's, and CRIU is ``base`` as seen there (default: ``/.cell/criu`` where the cell has it, else the
        same path as outside, for a cell on this machine's own root).  Call it from the main thread: the helper dies with the thread
        that started it.  Raises :class:`CriuError`.
        """
        ours, theirs = socket.socketpair()
        ours.setblocking(False)
        end, alive = os.pipe()
        begin = Begin(img_fd=img_fd, sock=theirs.fileno(), alive=alive, parent=os.getpid(), cell_init=cell_init, base=base)
        with theirs:
            process = spawn.start("mig.criu.dump_helper", json.dumps(begin.to_map()), fds=[theirs.fileno(), img_fd, alive])
        os.close(alive)
        dumper = cls(process, ours, end)
        try:
            await dumper._answer(Started)
        except BaseException:
            await dumper.close()
            raise
        return dumper

    @property
    def pid(self) -> int:
        """Of the helper."""
        return self._process.pid

    async def look(self, pids: list[int], root: int = 0) -> Looked:
        """Before the freeze of the tree under ``root``: what the helper reads now it need not read then.  ``pids``: whose memory is hidden.

        They are numbered as for :meth:`dump`.
        """
        await wire.asend(self._sock, **Look(pids=pids, root=root).to_map())
        return await self._answer(Looked)

    async def dump(
        self, pid: int, freeze_cgroup: str, *, memory: Memory | None = None, external: Collection[str] = (), connected: bool = False,
        shared: Collection[tuple[int, int]] = (), plain: Awaitable[Collection[tuple[int, int]]] | None = None,
    ) -> Dumped:  # fmt: skip
        """Dump the tree under ``pid``, which is frozen in the cgroup-v2 directory ``freeze_cgroup`` and stays so.

        In a cell both are as seen there (the cell has its guest's cgroup at ``/.cell/cg``).  Without ``memory``
        the images hold all of it.  ``external``: CRIU's names of what the restore will be given.  ``connected``: whether it has sockets of
        TCP or UDP.  ``shared``, ``plain``: device and inode of shared memory, and of connections, that they lack.

        Raises :class:`CriuError`; then the tree may have run for a moment.
        """
        order = Dump(
            pid=pid, freeze_cgroup=freeze_cgroup, memory=memory or Memory(), external=list(external), connected=connected,
            shared=list(shared), plain=plain is not None,
        )  # fmt: skip
        await wire.asend(self._sock, **order.to_map())
        if plain is not None:
            await wire.asend(self._sock, **Plain(each=sorted(await plain)).to_map())
        return await self._answer(Dumped)

    async def forget(self) -> None:
        """There will be no restore: names that the dump has made for it are removed."""
        await wire.asend(self._sock, **Forget().to_map())
        await self._answer(Forgotten)

    async def close(self) -> None:
        """End the helper and reap it.  A dump under way is finished by CRIU (it must take its code out of the tree again).  Idempotent."""
        self._sock.close()
        if self._end >= 0:
            os.close(self._end)
            self._end = -1
        if self._process.returncode is None:
            await spawn.ended(self._process.pid)
            self._process.wait()

    async def _answer(self, due: type[M]) -> M:
        try:
            m = await wire.arecv(self._sock)
        except (EOFError, ConnectionError) as e:
            await self._criu_ended()
            raise CriuError("the dump helper ended without an answer") from e
        if failed := read(m, Failed):
            kind = CriuKilled if failed.killed else CriuError
            raise kind(failed.message, first_error=failed.first_error, reasons=failed.reasons, hint=failed.hint)
        return due.from_map(m)

    async def _criu_ended(self) -> None:
        """The helper was killed.  CRIU takes its code out of the tree all the same, and leaves that frozen: nobody may thaw it before."""
        loop, ended = asyncio.get_running_loop(), asyncio.Event()
        loop.add_reader(self._end, ended.set)
        try:
            async with asyncio.timeout(timeouts.HELPER()):
                await ended.wait()
        except TimeoutError:
            log.error("CRIU does not end")
        finally:
            loop.remove_reader(self._end)
