"""The keeper that a home agent starts for a guest which is a checkpoint now (:mod:`mig.cell.checkpoint_keeper`)."""

from __future__ import annotations

import asyncio
import contextlib
import os
import socket
from pathlib import Path
from typing import Any

from mig import spawn, timeouts, wire
from mig.checkpoints.disk import State
from mig.errors import MigError
from mig.messages.message import read
from mig.messages.migration import Failed


class StoredKeeper:
    """One, started with its prepare message.  ``old``: as :attr:`mig.agent.recovery.job_files.JobFiles.old`.  Raises ``OSError``."""

    def __init__(self, request: dict[str, Any], img: Path, state: State, old: dict[str, str]) -> None:
        copies = [(os.fsencode(path), copy) for path, copy in old.items()]
        with open(os.memfd_create("mig-recovered", os.MFD_CLOEXEC), "wb") as told:
            told.write(wire.dumps({"request": request, "images": str(img), "state": state.to_map(), "old": copies}))
            told.seek(0)
            ours, its = socket.socketpair()
            with its:
                fds = told.fileno(), its.fileno()
                self._process = spawn.start(
                    "mig.cell.checkpoint_keeper", "--state", str(fds[0]), "--conn", str(fds[1]), fds=fds, own_group=True
                )
        ours.setblocking(False)
        self._ends = asyncio.ensure_future(self._last_words(ours))

    async def _last_words(self, conn: socket.socket) -> MigError:
        failed = None
        with conn, contextlib.suppress(OSError, EOFError):  # it had none
            failed = read(await wire.arecv(conn), Failed)
        while self._process.poll() is None:  # without a pidfd: there may be no descriptor to be had
            await asyncio.sleep(0.02)
        return MigError.from_wire(failed.error) if failed else MigError("its keeper was killed")

    async def has_it(self, arrived: asyncio.Event) -> None:
        """Wait until it has told that it has the guest.  Raises :class:`MigError`."""
        told = asyncio.ensure_future(arrived.wait())
        try:
            either: list[asyncio.Future[Any]] = [told, self._ends]
            await asyncio.wait(either, timeout=timeouts.HELPER(), return_when=asyncio.FIRST_COMPLETED)
        finally:
            told.cancel()
        if not arrived.is_set():
            raise self._ends.result() if self._ends.done() else MigError("its keeper does not answer")

    async def end(self) -> None:
        """Returns when it is gone."""
        self._process.kill()
        await asyncio.wait([self._ends])
