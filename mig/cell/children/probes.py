"""Tell home which PIDs outside its cell a guest has probed with kill(2), sigqueue(3) or pidfd_open(2), or read from a PID file.

The guest gets ESRCH for a process at home, and so takes that process's PID file for stale, or stops waiting for it. Home warns the user if
such a process is alive.
"""

from __future__ import annotations

import asyncio
import os
from collections.abc import Awaitable, Callable, Iterable
from pathlib import Path

from mig.cell.resources import local_calls
from mig.kernel.tracepoints import Recorder
from mig.messages.children import Probed
from mig.messages.home import Notice
from mig.messages.message import Message
from mig.pids.ranges import PidRange, merge, without

_PAUSE_S = 0.1
"""The least seconds between two checks."""
_TOO_MANY = (
    "it has probed too many processes outside its job to check them all, and may have been told that a running one does not exist; "
    "if it relies on PID files or waits for other programs, run it without moves or checkpoints"
)


class PidProbes:
    """Reports the probes of the guest in ``cgroup``, whose cell has its /proc at ``proc`` and begins with the PIDs ``own``.

    The kernel does not record probes for the guest's own processes, so that they overwrite no others. The constructor, :meth:`add_own`
    and :meth:`remove_own` block while another process closes a tracepoint.
    """

    def __init__(
        self, cgroup: Path, proc: str, own: list[PidRange], tell: Callable[[Message], Awaitable[None]], on_failure: local_calls.OnFailure
    ) -> None:
        self._cgroup, self._proc, self._tell, self._on_failure = cgroup, proc, tell, on_failure
        self._own, self._split_off = merge(own), set[int]()
        self._probed: set[int] = set()
        self._is_overrun = self._has_warned = False
        self._due = asyncio.Event()
        self._polled: list[int] = []
        self._calls = self._record()

    def _record(self) -> list[Recorder]:
        return local_calls.record_probes(self._cgroup, without(self._own, self._split_off), self._on_failure)

    async def run(self) -> None:
        """Report new probes until cancelled."""
        while True:
            self._due.clear()
            self._polled = [fd for calls in self._calls for fd in calls.fds]
            try:
                for fd in self._polled:
                    asyncio.get_running_loop().add_reader(fd, self._due.set)
                if not any(calls.has_news for calls in self._calls):  # adding a descriptor to an epoll consumes its wake-up
                    await self._due.wait()
            finally:
                self._stop_polling()
            await self.flush()
            await asyncio.sleep(_PAUSE_S)

    def _stop_polling(self) -> None:
        while self._polled:
            asyncio.get_running_loop().remove_reader(self._polled.pop())

    def _collect(self) -> None:
        for calls in self._calls:
            samples, is_overrun = calls.take()
            self._probed |= self._others({pid for sample in samples if 1 < (pid := abs(sample.values[0])) <= 1 << 22})
            self._is_overrun |= is_overrun

    def _others(self, pids: set[int]) -> set[int]:
        """Return ``pids`` without the guest's own, which may have exited, and without those of placeholders."""
        others = {pid for pid in pids if pid in self._split_off or not any(r.has(pid) for r in self._own)}
        return {pid for pid in others if not os.path.exists(f"{self._proc}/{pid}")}

    async def flush(self) -> None:
        """Report the probes since the last time."""
        self._collect()
        pids, self._probed = self._probed, set()
        if pids:
            await self._tell(Probed(pids=sorted(pids)))
        if self._is_overrun and not self._has_warned:
            self._has_warned = True
            await self._tell(Notice(kind="error", text=_TOO_MANY, prints=True))

    async def report(self, pids: set[int], *, from_file: bool = False) -> None:
        """Report those of ``pids`` that are outside the guest."""
        if others := self._others(pids):
            await self._tell(Probed(pids=sorted(others), from_file=from_file or None))

    def add_own(self, pids: PidRange) -> None:
        """Note a new range from which the guest's children get their PIDs."""
        self._own = merge([*self._own, pids])
        self._replace_filter()

    def remove_own(self, pids: Iterable[int]) -> None:
        """Note that these processes leave the guest."""
        if new := set(pids) - self._split_off:
            self._split_off |= new
            self._replace_filter()

    def _replace_filter(self) -> None:
        if self._calls and (calls := self._record()):  # an event's filter can be set only once
            self._collect()
            self.close()
            self._calls = calls
            self._due.set()

    def close(self) -> None:
        """Stop recording. Idempotent."""
        self._stop_polling()
        while self._calls:
            self._calls.pop().close()
