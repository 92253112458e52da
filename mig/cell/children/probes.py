"""Tell home which PIDs outside its cell a guest has probed with kill(2), sigqueue(3) or pidfd_open(2), or read from a PID file.

The guest gets ESRCH for a process at home, and so takes that process's PID file for stale, or stops waiting for it. Home warns the user if
such a process is alive.
"""

from __future__ import annotations

import asyncio
import os
from collections.abc import Awaitable, Callable, Iterable

from mig.cell.children.reporter import ProcessReporter
from mig.cell.resources import local_calls
from mig.kernel.tracepoints import Recorder
from mig.messages.children import Probed
from mig.messages.message import Message
from mig.model import ProcessFacts
from mig.pids.ranges import PidRange
from mig.tasks import all_of

_PAUSE_S = 0.1
"""The least seconds between two checks, for a guest that polls for a child's exit."""


class PidProbes:
    """Reports the probes of a guest that has arrived with ``facts``. ``init`` is the host PID of its cell's process 1.

    It takes ownership of ``calls``, the result of :func:`local_calls.record_probes`.
    """

    def __init__(
        self, calls: list[Recorder], init: int, facts: ProcessFacts, children: ProcessReporter, tell: Callable[[Message], Awaitable[None]]
    ) -> None:
        self._proc, self._children, self._tell = f"/proc/{init}/root/proc", children, tell
        self._arrived = {*facts.tree, *facts.tids}
        self._ranges: set[PidRange] = set()
        self._read_ns = dict.fromkeys(calls, 0)
        """The time up to which each recorder has been read."""

    async def run(self) -> None:
        """Report new probes until cancelled."""
        await all_of(*map(self._follow, self._read_ns))

    async def _follow(self, calls: Recorder) -> None:
        while True:
            await local_calls.wait_for_hit(calls, self._read_ns[calls])
            await self.flush()
            await asyncio.sleep(_PAUSE_S)

    async def flush(self) -> None:
        """Report the probes since the last time."""
        pids: set[int] = set()
        for calls, since_ns in self._read_ns.items():
            samples = list(calls.read(since_ns))
            self._read_ns[calls] = max((sample.time_ns + 1 for sample in samples), default=since_ns)
            pids.update(pid for sample in samples if 1 < (pid := abs(sample.values[0])) <= 1 << 22)
        await self.report(pids)

    async def report(self, pids: set[int], *, from_file: bool = False) -> None:
        """Report ``pids``, except those of the guest's own processes, which may have exited."""
        if (current := self._children.pid_range) is not None:
            self._ranges.add(current)
        others = [pid for pid in pids - self._arrived if not any(own.has(pid) for own in self._ranges)]
        others = sorted({*others, *(pids & self._children.split_off)})
        if others := [pid for pid in others if not os.path.exists(f"{self._proc}/{pid}")]:  # or it has a placeholder
            await self._tell(Probed(pids=sorted(others), from_file=from_file or None))

    def on_split(self, pids: Iterable[int]) -> None:
        """Note that these processes have left the guest."""
        self._children.split_off.update(pids)

    def close(self) -> None:
        """Stop recording. Idempotent."""
        for calls in self._read_ns:
            calls.close()
