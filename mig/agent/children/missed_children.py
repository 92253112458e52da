"""Detects a kill(2) at home that fails with ESRCH because its target, a living child of the guest, has no deputy yet.

The caller takes that child for dead, and may break its lock. The PID barrier (:mod:`mig.cell.children.pid_barrier`) prevents most such
calls, but not for a binary PID or for a guest whose output bypasses the relay.
"""

from __future__ import annotations

import asyncio
import contextlib
import errno
import logging
import math
import os
from collections.abc import Callable
from typing import NamedTuple

from mig import timeouts
from mig.agent.children.deputies import ChildDeputies
from mig.agent.keeper_link import KeeperLink
from mig.agent.keepers import Keepers
from mig.kernel import clocks, tracepoints
from mig.messages.children import Rescan

log = logging.getLogger(__name__)

_CONDITION = f'ret == -{errno.ESRCH} && !(comm ~ "mig-*")'
_PAUSE_S = 0.005
"""The least seconds between two checks."""
_WARNING = (
    "a program at home was told that its process {} does not exist, which was not shown there yet, and may have taken its lock for stale "
    "or lost a signal; check the results, or run it at home (mosrun -h)"
)


class _Call(NamedTuple):
    time_ns: int
    asked: KeeperLink | None = None
    """The keeper that has been asked to report the target."""


class MissedChildren:
    """``is_candidate`` tells whether a PID and signal may be meant for a child, and ``warn`` takes the warning.

    A call counts only if a scan that began after it lists its target, because ESRCH is right for a child that has exited.
    """

    def __init__(
        self, keepers: Keepers, deputies: ChildDeputies, is_candidate: Callable[[int, int], bool], warn: Callable[[str], None]
    ) -> None:
        self._keepers, self._deputies, self._is_candidate, self._warn = keepers, deputies, is_candidate, warn
        self._recorder: tracepoints.Recorder | None = None
        self._calls: dict[int, _Call] = {}  # by target
        self._is_started = self._is_over = False
        self._polled: list[int] = []
        self._timer: asyncio.TimerHandle | None = None

    async def start(self) -> None:
        """Begin to record, unless that has been tried."""
        if self._is_started:
            return
        self._is_started = True
        try:
            self._recorder = await asyncio.to_thread(_record)
        except (OSError, RuntimeError) as e:  # RuntimeError: no thread can be started
            log.warning("a kill that misses a young child is not detected: %s", e)
        if self._is_over:
            self.close()
        else:
            self._poll()

    def _poll(self) -> None:
        if self._recorder is not None:
            self._polled = self._recorder.fds
            for fd in self._polled:
                asyncio.get_running_loop().add_reader(fd, self._collect)
            if self._recorder.has_news:  # adding a descriptor to an epoll consumes its wake-up
                self._collect()

    def _stop_polling(self) -> None:
        while self._polled:
            asyncio.get_running_loop().remove_reader(self._polled.pop())
        if self._timer is not None:
            self._timer.cancel()

    def _collect(self) -> None:
        assert self._recorder is not None
        self._stop_polling()
        self._timer = asyncio.get_running_loop().call_later(_PAUSE_S, self._poll)
        for call in self._recorder.take()[0]:
            target, sig = (register & 0xFFFFFFFF for register in call.values[:2])
            if target not in self._calls and self._is_candidate(target, sig) and _is_at_home(call.pid):
                self._calls[target] = _Call(call.time_ns)
        self.ask()

    def ask(self) -> None:
        """Have the present keeper report the targets of recent calls."""
        oldest = tracepoints.now_ns() - timeouts.DEPUTY() * 1e9  # a later child may get that PID
        self._calls = {pid: call for pid, call in self._calls.items() if call.time_ns > oldest}
        if (k := self._keepers.current) is not None and k.rescans:
            for pid in [pid for pid, call in self._calls.items() if call.asked is not k]:
                self._calls[pid] = self._calls[pid]._replace(asked=k)
                self._keepers.send_to(k, Rescan(pid=pid, serial=k.stops.next_for_child(pid)))

    def on_scan(self, k: KeeperLink) -> None:
        """Judge the calls that the latest scan of ``k`` has answered."""
        self.ask()
        for pid in [pid for pid, call in self._calls.items() if call.asked is k and k.stops.is_scanned(pid)]:
            called_ns = self._calls.pop(pid).time_ns + clocks.monotonic_offset()
            is_late = pid in self._deputies.processes and called_ns < self._deputies.created_ns(pid) < math.inf
            if is_late or self._deputies.lacking([pid]):
                self._warn(_WARNING.format(pid))
                self.close()
                return

    def close(self) -> None:
        """Stop recording, and keep the kernel's events for the agent's next guest. Idempotent."""
        self._is_over, self._calls = True, {}
        self._stop_polling()
        if self._recorder is not None:
            with tracepoints.keeping():
                self._recorder.close()
        self._recorder = None


def _record() -> tracepoints.Recorder:
    with tracepoints.reusing():
        return tracepoints.Recorder("syscalls/sys_exit_kill", _CONDITION, (), pages=4, wakes=True, arguments=True)


def _is_at_home(caller: int) -> bool:
    """Return False for a process of another PID namespace, where the same number is another process."""
    with contextlib.suppress(OSError):  # it has exited
        return caller != 0 and os.readlink(f"/proc/{caller}/ns/pid") == os.readlink("/proc/self/ns/pid")
    return True
