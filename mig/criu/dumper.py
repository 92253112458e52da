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

from mig import losses, spawn, timeouts, wire
from mig.criu.log import CriuError, CriuKilled
from mig.kernel.syscalls import FileIds
from mig.messages.dump_helper import (
    Begin,
    Dump,
    Dumped,
    Failed,
    Forget,
    Forgotten,
    Look,
    Looked,
    Memory,
    Plain,
    Recheck,
    Rechecked,
    Started,
)
from mig.messages.message import Message, read

log = logging.getLogger(__name__)


class Dumper:
    """One dump helper and its CRIU worker; good for one dump.  It is killed with the process that started it."""

    def __init__(self, process: spawn.Process, sock: socket.socket, end: int) -> None:
        self._process = process
        self._sock = sock
        self._end = end
        """The read end of a pipe that the helper and CRIU hold open. EOF means that both have exited."""
        self._is_rechecking = False

    @classmethod
    async def start(
        cls, img_fd: int, *, cell_init: int | None = None, base: str | None = None, sandbox: str | None = None, owner: FileIds | None = None
    ) -> Self:
        """Start the helper, which writes the images to the directory ``img_fd``. Raises :class:`CriuError`.

        With ``cell_init``, the host PID of a cell's PID 1, the helper works in that cell's IPC, UTS, PID and mount namespaces, and PIDs
        are the cell's. ``base`` is CRIU's directory as seen there (default: ``/.cell/criu`` if the cell has it, otherwise the same path
        as outside). For ``sandbox`` and ``owner`` see :class:`Begin`.

        Call this from the main thread: the helper dies with the thread that started it.
        """
        ours, theirs = socket.socketpair()
        ours.setblocking(False)
        end, alive = os.pipe()
        begin = Begin(
            img_fd=img_fd, sock=theirs.fileno(), alive=alive, parent=os.getpid(), cell_init=cell_init, base=base, sandbox=sandbox,
            owner=[owner[0], owner[1], *owner[2]] if owner else None,
        )  # fmt: skip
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
        """The PID of the helper."""
        return self._process.pid

    async def look(self, pids: list[int], root: int = 0) -> Looked:
        """Have the helper read ahead what it can of the tree under ``root``, before the freeze.

        ``pids`` are the processes whose memory will be hidden, numbered as for :meth:`dump`.
        """
        await wire.asend(self._sock, **Look(pids=pids, root=root).to_map())
        return await self._answer(Looked)

    async def dump(
        self, pid: int, freeze_cgroup: str, *, memory: Memory | None = None, external: Collection[str] = (), connected: bool = False,
        shared: Collection[tuple[int, int]] = (), plain: Awaitable[Collection[tuple[int, int]]] | None = None,
        orphans: Collection[int] = (),
    ) -> Dumped:  # fmt: skip
        """Dump the tree under ``pid``, which is frozen in the cgroup v2 directory ``freeze_cgroup`` and stays frozen.

        In a cell both are as seen from inside (the guest's cgroup is at ``/.cell/cg``). Without ``memory`` the images contain all
        memory. ``external`` has CRIU's keys for what the restore will supply. ``connected`` says whether the tree has TCP or UDP
        sockets. ``shared`` and ``plain`` give the device and inode of shared memory and connections to omit.
        ``orphans`` are the tops of further trees in that cgroup (:mod:`mig.criu.orphans`).

        Raises :class:`CriuError`, in which case the tree may have run for a moment.
        """
        order = Dump(
            pid=pid, freeze_cgroup=freeze_cgroup, memory=memory or Memory(), external=list(external), connected=connected,
            shared=list(shared), plain=plain is not None, orphans=list(orphans),
        )  # fmt: skip
        await wire.asend(self._sock, **order.to_map())
        if plain is not None:
            await wire.asend(self._sock, **Plain(each=sorted(await plain)).to_map())
        return await self._answer(Dumped)

    async def begin_recheck(self, sealed: list[int]) -> None:
        """After the dump, have the helper verify the flags of the mappings. See :class:`Recheck`."""
        await wire.asend(self._sock, **Recheck(sealed=sealed).to_map())
        self._is_rechecking = True

    async def outdated(self) -> list[int]:
        """Wait for the result of :meth:`begin_recheck`, if that was called: the processes that were dumped with outdated flags."""
        if not self._is_rechecking:
            return []
        answer = await self._answer(Rechecked)
        self._is_rechecking = False
        return answer.changed

    async def forget(self) -> None:
        """Remove the links that the dump created for the restore, because there will be no restore."""
        await self.outdated()
        await wire.asend(self._sock, **Forget().to_map())
        await self._answer(Forgotten)

    async def close(self) -> None:
        """Stop and reap the helper. CRIU finishes a dump in progress, because it must remove its parasite code. Idempotent."""
        self._sock.close()
        if self._end >= 0:
            os.close(self._end)
            self._end = -1
        if self._process.returncode is None:
            await spawn.ended(self._process.pid)
            self._process.wait()

    async def _answer[M: Message](self, due: type[M]) -> M:
        try:
            m = await wire.arecv(self._sock)
        except (EOFError, ConnectionError) as e:
            await self._wait_for_criu()
            raise CriuError("the dump helper ended without an answer") from e
        if failed := read(m, Failed):
            if failed.loss:
                losses.report(failed.loss)
            kind = CriuKilled if failed.killed else CriuError
            raise kind(failed.message, first_error=failed.first_error, reasons=failed.reasons, hint=failed.hint)
        return due.from_map(m)

    async def _wait_for_criu(self) -> None:
        """Wait for CRIU to exit after the helper was killed. The tree must not be thawed before CRIU has removed its parasite code."""
        loop, ended = asyncio.get_running_loop(), asyncio.Event()
        loop.add_reader(self._end, ended.set)
        try:
            async with asyncio.timeout(timeouts.HELPER()):
                await ended.wait()
        except TimeoutError:
            log.error("CRIU did not exit in time")
        finally:
            loop.remove_reader(self._end)
