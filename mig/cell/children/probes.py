"""Tell home which PIDs outside its cell a guest has probed with kill(2), or read from a PID file.

The guest gets ESRCH for a process at home, and so takes that process's PID file for stale, or stops waiting for it. Home warns the user if
such a process is alive.
"""

from __future__ import annotations

import asyncio
import os
from collections.abc import Awaitable, Callable
from pathlib import Path

from mig.cell.children.reporter import ProcessReporter
from mig.cell.resources import local_calls
from mig.messages.children import Probed
from mig.messages.message import Message
from mig.model import ProcessFacts
from mig.pids.ranges import PidRange

_PAUSE_S = 0.1
"""The least seconds between two checks, for a guest that polls for a child's exit."""


class PidProbes:
    """Records the probes in ``cgroup`` of a guest that has arrived with ``facts``. ``init`` is the host PID of its cell's process 1.

    Create it before the guest runs. The constructor blocks while another process closes a tracepoint.
    """

    def __init__(
        self, cgroup: Path, init: int, facts: ProcessFacts, children: ProcessReporter, tell: Callable[[Message], Awaitable[None]]
    ) -> None:
        self._proc, self._children, self._tell = f"/proc/{init}/root/proc", children, tell
        self._arrived = {*facts.tree, *facts.tids}
        self._ranges: set[PidRange] = set()
        self._calls = local_calls.record_probes(cgroup)
        self._read_ns = 0

    async def run(self) -> None:
        """Report new probes until cancelled."""
        while self._calls is not None:
            await local_calls.wait_for_hit(self._calls, self._read_ns)
            await self.flush()
            await asyncio.sleep(_PAUSE_S)

    async def flush(self) -> None:
        """Report the probes since the last time."""
        samples = list(self._calls.read(self._read_ns)) if self._calls is not None else []
        self._read_ns = max((sample.time_ns + 1 for sample in samples), default=self._read_ns)
        await self.report({sample.values[0] for sample in samples})

    async def report(self, pids: set[int], *, from_file: bool = False) -> None:
        """Report ``pids``, except those of the guest's own processes, which may have exited."""
        if (current := self._children.pid_range) is not None:
            self._ranges.add(current)
        others = [pid for pid in pids - self._arrived if not any(own.has(pid) for own in self._ranges)]
        if others := [pid for pid in others if not os.path.exists(f"{self._proc}/{pid}")]:  # or it has a placeholder
            await self._tell(Probed(pids=sorted(others), from_file=from_file or None))

    def close(self) -> None:
        """Stop recording. Idempotent."""
        if self._calls is not None:
            self._calls.close()
