"""The keeper that a home agent starts to hold a checkpoint as a stored guest (:mod:`mig.cell.checkpoint_keeper`)."""

from __future__ import annotations

import asyncio
import contextlib
import os
import socket
from collections.abc import Awaitable
from pathlib import Path
from typing import Any

from mig import spawn, timeouts, wire
from mig.checkpoints.disk import State
from mig.errors import MigError
from mig.kernel import portable
from mig.messages.message import read
from mig.messages.migration import Failed


class StoredKeeper:
    """A running keeper process, started with the prepare message ``request``. Raises ``OSError``.

    ``old``: see :attr:`mig.agent.recovery.job_files.JobFiles.old`.
    """

    def __init__(self, request: dict[str, Any], img: Path, state: State, old: dict[str, str]) -> None:
        copies = [(os.fsencode(path), copy) for path, copy in old.items()]
        with open(portable.memfd_create("mig-recovered"), "wb") as state_file:
            state_file.write(wire.dumps({"request": request, "images": str(img), "state": state.to_map(), "old": copies}))
            state_file.seek(0)
            ours, its = socket.socketpair()
            with its:
                fds = state_file.fileno(), its.fileno()
                self._process = spawn.start(
                    "mig.cell.checkpoint_keeper", "--state", str(fds[0]), "--conn", str(fds[1]), fds=fds, own_group=True
                )
        ours.setblocking(False)
        self._exit = asyncio.ensure_future(self._wait_for_exit(ours))

    async def _wait_for_exit(self, conn: socket.socket) -> MigError:
        failed = None
        with conn, contextlib.suppress(OSError, EOFError):  # it exited without an error message
            failed = read(await wire.arecv(conn), Failed)
        while self._process.poll() is None:  # no pidfd: descriptors may have run out
            await asyncio.sleep(0.02)
        return MigError.from_wire(failed.error) if failed else MigError("its keeper was killed")

    async def wait_for(self, arrival: Awaitable[None]) -> None:
        """Wait for the guest's ``arrival`` at this keeper. Raises :class:`MigError` if the keeper exits or times out first."""
        arrived = asyncio.ensure_future(arrival)
        try:
            either: list[asyncio.Future[Any]] = [arrived, self._exit]
            await asyncio.wait(either, timeout=timeouts.HELPER(), return_when=asyncio.FIRST_COMPLETED)
            if not arrived.done():
                raise self._exit.result() if self._exit.done() else MigError("its keeper does not answer")
        finally:
            arrived.cancel()

    async def end(self) -> None:
        """Kill the keeper, and wait until it is gone."""
        self._process.kill()
        await asyncio.wait([self._exit])
