"""What a recovery waits for, so that a job runs only once: other recoveries, and the lease of its old copy."""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import AsyncIterator

from mig import timeouts
from mig.checkpoints.disk import CheckpointDir
from mig.checkpoints.lease import longest_s
from mig.errors import CannotMove
from mig.kernel import pidfd, procfs

_LOCK_POLL_S = 0.5


def superseded(kept: CheckpointDir, node: str) -> CannotMove:
    """Return the error for a recovery whose checkpoint has vanished while it waited."""
    why = f"job {kept.name} on {node} was resumed by another recovery, or dropped; nothing was done"
    return CannotMove(why, hint="mosps shows whether it runs, and mosctl checkpoints its new name")


@contextlib.asynccontextmanager
async def exclusive(kept: CheckpointDir, node: str) -> AsyncIterator[None]:
    """Wait for another recovery of the job, which may have outlived its omdiscd, and exclude further ones. Raises :func:`superseded`."""
    with contextlib.ExitStack() as stack:
        while True:
            try:
                stack.enter_context(kept.recovery_lock())
                break
            except BlockingIOError:
                await asyncio.sleep(_LOCK_POLL_S)
            except FileNotFoundError:
                raise superseded(kept, node) from None
        yield


async def wait_until_fenced(kept: CheckpointDir) -> None:
    """Wait until the last lease that the job's previous agent can have granted has expired (:mod:`mig.cell.lease`)."""
    silent = 0.0
    if kept.about().boot != pidfd.boot_id():
        silent = procfs.age_s(1)
    await asyncio.sleep(max(0.0, longest_s(timeouts.factor()) - silent))
