"""Records what others do to the temporary files of jobs that wait for a recovery. For a job that runs, its agent does that."""

from __future__ import annotations

import asyncio
import contextlib
import logging

from mig.checkpoints import disk
from mig.checkpoints.disk import CheckpointDir, Damaged
from mig.checkpoints.files import outdated
from mig.homefs.undo import records
from mig.kernel import pidfd
from mig.model import ProcessId
from mig.tasks import paced

log = logging.getLogger(__name__)

_SHUTDOWN_S = 2.0
"""Seconds for which the last scan may delay the evacuation of this node's guests."""


class StoppedJobs:
    """The scanner of all jobs that have checkpoints here, and no agent."""

    def __init__(self) -> None:
        self._scanners: dict[str, outdated.Scanner] = {}
        self._errors: dict[str, str] = {}

    async def run(self) -> None:
        """Call :meth:`scan` periodically until cancelled."""
        while True:
            async with paced(outdated.SCAN_S):
                await self.scan()

    async def scan_at_shutdown(self) -> None:
        """Like :meth:`scan`, but neither fail nor wait for a file system that hangs."""
        try:
            await asyncio.wait_for(self.scan(), _SHUTDOWN_S)
        except OSError as e:  # includes the timeout
            log.warning("the last changes to the temporary files of stopped jobs are not recorded: %r", e)

    async def scan(self) -> None:
        """Bring the record of each such job up to date."""
        stopped = [kept for kept in disk.everything() if _is_stopped(kept)]
        self._scanners = {kept.name: self._scanners.get(kept.name) or outdated.Scanner(kept) for kept in stopped}
        for kept in stopped:
            try:
                await asyncio.to_thread(_scan, kept, self._scanners[kept.name])
            except (OSError, RuntimeError, Damaged, records.Damaged) as e:  # RuntimeError: no thread
                if self._errors.get(kept.name) != str(e):
                    self._errors[kept.name] = str(e)
                    log.warning("others' changes to the temporary files of %s cannot be recorded: %s", kept.name, e)


def _is_stopped(kept: CheckpointDir) -> bool:
    with contextlib.suppress(OSError, Damaged):  # it has just been renamed or dropped, or will never resume
        about = kept.about()
        pid, start = about.agent or (about.pid, about.start)
        is_shutdown = about.boot == pidfd.boot_id() and kept.shutdown_number()  # from then on, the system removes such files itself
        return not (pidfd.still(ProcessId(pid, start, about.boot)) or is_shutdown or kept.elsewhere or about.root)
    return False


def _scan(kept: CheckpointDir, scanner: outdated.Scanner) -> None:
    with contextlib.suppress(BlockingIOError, FileNotFoundError), kept.recovery_lock():  # a recovery scans for itself
        scanner.scan()
