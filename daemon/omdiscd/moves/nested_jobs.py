"""Places a command that ``mosrun`` starts inside a guest: its process is split off that guest before it executes the command."""

from __future__ import annotations

import asyncio
import time
from collections.abc import Awaitable, Callable

from mig import timeouts
from mig.errors import BadInput
from mig.messages.orders import Lock
from mig.model import NodeInfo
from omdiscd.moves.job_table import Job
from omdiscd.moves.jobs import Jobs
from omdiscd.moves.mover import Mover, Subject

_POLL_S = 0.02


async def find(mover: Mover, resolve: Callable[[], Awaitable[Subject]]) -> Subject:
    """Return what ``resolve`` finds, once the new process has its deputy. Raises :class:`BadInput`."""
    deadline = time.monotonic() + timeouts.DEPUTY()
    while True:
        try:
            s = await resolve()
            if s.link is not None and s.pid not in mover.active:
                return s
            if time.monotonic() > deadline:
                raise BadInput(f"process {s.pid} ({s.comm}) is not known as a part of any guest")
        except BadInput:
            if time.monotonic() > deadline:
                raise
        await asyncio.sleep(_POLL_S)


async def place(mover: Mover, jobs: Jobs, s: Subject, job: Job, to: NodeInfo) -> None:
    """Move ``s`` to ``to`` and register it as ``job``. If it is there already, it stays with its guest. Raises as :meth:`Mover.move`."""
    if to.name == s.where:
        return
    await mover.move(s, to, reason="mosrun chose its node")
    jobs.register(job)
    if job.locked and (agent := mover.guests.agent(s.pid)) is not None:
        await agent.send(Lock(on=True))
