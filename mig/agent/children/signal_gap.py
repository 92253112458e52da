"""Detects signals for a guest's children while their originals, or the deputies of another agent, are replaced by deputies.

A PID can be given to a new process only after the old one is gone. In between, a signal is dropped or finds no process. It is reported
and not repeated, because the kernel has not checked its sender's permission.
"""

from __future__ import annotations

import asyncio
import contextlib
import logging
import os
import signal
from collections.abc import Callable, Collection, Iterable

from mig.agent.children.deputies import ChildDeputies
from mig.agent.guest import HomeGuest
from mig.kernel import clocks
from mig.kernel.tracepoints import Recorder, Sample

log = logging.getLogger(__name__)

_CONDITION = f'sig > 0 && sig < {signal.NSIG} && !(comm ~ "mig-*")'
_MAX_TARGETS = 100
"""The most PIDs and process groups in one filter, whose text has to fit in a page."""
_TOO_MANY = "a signal may have missed one of its processes at the end of a move, among too many to check; send it again"


class SignalGap:
    """Records the signals that are sent at home, for the processes ``pids``. The constructor blocks.

    Only signals from the monotonic time ``since_ns`` on count, and none while that is None.
    """

    def __init__(self, pids: Iterable[int], since_ns: int | None) -> None:
        self.since_ns = since_ns
        self.groups: dict[int, int] = {}
        """The process group of each process."""
        for pid in pids:
            with contextlib.suppress(ProcessLookupError):
                self.groups[pid] = os.getpgid(pid)
        self._recorders: list[Recorder] = []
        groups = {-group % end for group in self.groups.values() for end in (1 << 32, 1 << 64)}  # the field is the unsigned register
        targets = {0, *self.groups, *groups}
        condition = f"{_CONDITION} && ({' || '.join(f'pid == {pid}' for pid in targets)})" if len(targets) <= _MAX_TARGETS else _CONDITION
        try:
            for call in ("kill", "rt_sigqueueinfo"):
                self._recorders.append(Recorder(f"syscalls/sys_enter_{call}", condition, ["pid", "sig"]))
        except OSError as e:
            log.warning("a signal that misses a child is not detected: %s", e)

    def warnings(self, created_ns: Callable[[int], float], *, is_at_home: bool) -> list[str]:
        """Return a warning for each new signal that was sent before the monotonic time at which its process got its deputy."""
        if self.since_ns is None:
            return []
        offset, missed = clocks.monotonic_offset(), {}
        taken = [recorder.take(since_ns=self.since_ns - offset) for recorder in self._recorders]
        for call in (call for calls, _ in taken for call in calls):
            if pids := [pid for pid in self._targets(call, is_at_home) if call.time_ns + offset < created_ns(pid)]:
                missed[call.values[1]] = min(pids)
        if not missed and any(is_overrun and any(call.pid for call in calls) for calls, is_overrun in taken):  # 0: outside this node
            return [_TOO_MANY]
        names = {int(sig): sig.name for sig in signal.Signals}
        return [
            f"{names.get(sig, f'signal {sig}')} may have missed its process {pid} at the end of a move; if that still runs, send it again"
            for sig, pid in missed.items()
        ]

    def _targets(self, call: Sample, is_at_home: bool) -> list[int]:
        target, sig = call.values
        if call.pid in (0, target, os.getpid()) or (target <= 0 and sig == signal.SIGCONT):  # the root's SIGCONT goes to its group
            return []
        try:
            if os.readlink(f"/proc/{call.pid}/ns/pid") != os.readlink("/proc/self/ns/pid"):
                return []
            target = target or -os.getpgid(call.pid)
        except OSError:  # the sender has exited, and may have been one of the guest's own processes
            if is_at_home:
                return []
        return [pid for pid, group in self.groups.items() if target in (pid, -group)]

    def close(self) -> None:
        """Stop recording. Idempotent."""
        while self._recorders:
            self._recorders.pop().close()


class GapWatch:
    """The :class:`SignalGap` of one guest, while it has one. ``has_scan`` tells whether a keeper has reported its processes."""

    def __init__(self, guest: HomeGuest, deputies: ChildDeputies, has_scan: Callable[[], bool], warn: Callable[[str], None]) -> None:
        self._guest, self._deputies, self._has_scan, self._warn = guest, deputies, has_scan, warn
        self._gap: SignalGap | None = None

    @property
    def is_watching(self) -> bool:
        return self._gap is not None

    def covers(self, pid: int) -> bool:
        """Return whether the signals for this child are recorded."""
        return self._gap is not None and pid in self._gap.groups

    async def watch(self, pids: Collection[int], since_ns: int | None = 0) -> None:
        """Detect the signals that miss these children until they have their deputies."""
        if pids and self._gap is None and not self._guest.life.is_over:
            gap = await asyncio.to_thread(SignalGap, pids, since_ns)
            self.close()
            self._gap = gap

    def begin(self, since_ns: int) -> None:
        """Note the monotonic time from which a part's former agent has not passed signals on. Only the first call counts."""
        if self._gap is not None and self._gap.since_ns is None:
            self._gap.since_ns = since_ns

    def check(self) -> None:
        """Warn of the signals that may have missed a child, and stop watching each child that has its deputy or has exited."""
        if (gap := self._gap) is None:
            return
        for warning in gap.warnings(self._deputies.created_ns, is_at_home=self._guest.row.where == self._guest.node.name):
            self._warn(warning)
        if self._has_scan():
            gap.groups = {pid: gap.groups[pid] for pid in gap.groups.keys() & self._deputies.missing()}
            if not (gap.groups and self._deputies.has_work):
                self.close()

    def close(self) -> None:
        """Undo :meth:`watch`. Idempotent."""
        if self._gap is not None:
            self._gap.close()
            self._gap = None
