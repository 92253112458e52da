"""Delivers a signal once to a guest at home whose sender has signalled both a process and its deputy, as ``pkill NAME`` does.

The tracepoint ``signal_generate`` shows which processes a sender has signalled. Without it every signal is forwarded.
"""

from __future__ import annotations

import asyncio
import contextlib
import logging
import os
import time
from collections import deque
from collections.abc import Callable
from typing import NamedTuple

from mig import timeouts
from mig.kernel import procfs
from mig.kernel.tracepoints import Recorder, Sample

log = logging.getLogger(__name__)

_MAX_AGE_NS = 5_000_000_000
"""The longest time between a direct signal and the deputy's report of its copy."""
_MAX_SIGNALS = 4096
"""How many of this node's latest signals are kept."""
_SENDER_TICKS, _MAX_HOLD_S, _POLL_S = 3, 1.0, 0.002
"""A signal waits while its sender is runnable, until that has used this many clock ticks more, or for this many seconds."""


class _Held(NamedTuple):
    here: int
    sig: int
    sender: int
    deliver: Callable[[], None]
    until_ticks: int
    until: float


class DirectSignals:
    """The recent signals on this node, and the deputies' reports that wait for their senders to finish."""

    def __init__(self) -> None:
        self._signals: Recorder | None = None
        self._waits: Recorder | None = None
        self._unmatched: deque[Sample] = deque(maxlen=_MAX_SIGNALS)
        self._held: deque[_Held] = deque()
        self._timer: asyncio.TimerHandle | None = None

    def start(self) -> None:
        """Begin to record. Blocking, so it may be called in a thread; all other methods belong to the main thread."""
        try:
            self._waits = Recorder("sched/sched_process_wait", "pid >= 0", ["pid"], thread=os.getpid())
            self._signals = Recorder("signal/signal_generate", "code == 0 || code == -1", ["pid", "sig"])  # SI_USER, SI_QUEUE
        except OSError as e:
            log.warning("a signal to both the guest and its deputy will arrive twice: %s", e)

    def forward(self, find: Callable[[], int | None], sig: int, sender: int, deliver: Callable[[], None]) -> None:
        """Call ``deliver`` unless ``sender`` has also signalled the process whose local PID ``find`` returns. The order is kept."""
        if self._signals is None:
            deliver()
            return
        until = time.monotonic() + _MAX_HOLD_S * timeouts.factor()
        self._held.append(_Held(find() or 0, sig, sender, deliver, (_runnable_ticks(sender) or 0) + _SENDER_TICKS, until))
        self.flush(may_wait=True)

    def flush(self, *, may_wait: bool = False) -> None:
        """Deliver or drop the signals that are held back. With ``may_wait``, stop at one whose sender may not have finished."""
        if self._timer is not None:
            self._timer.cancel()
        while self._held:
            held = self._held[0]
            ticks = _runnable_ticks(held.sender) if may_wait else None
            if ticks is not None and ticks < held.until_ticks and time.monotonic() < held.until:
                self._timer = asyncio.get_running_loop().call_later(_POLL_S, lambda: self.flush(may_wait=True))
                return
            if not self._is_duplicate(self._held.popleft()):
                held.deliver()

    def _is_duplicate(self, held: _Held) -> bool:
        if self._signals is None or not (held.sender and held.here):
            return False
        probe = self._probe(held.here)
        oldest = probe.time_ns - _MAX_AGE_NS
        new, is_overrun = self._signals.take(since_ns=oldest)
        self._unmatched += new
        wanted = held.sender, (*probe.values, held.sig)
        if found := next((s for s in self._unmatched if s.time_ns >= oldest and (s.pid, s.values) == wanted), None):
            self._unmatched.remove(found)
        elif is_overrun:  # no warning for the user: the signals of any busy program on this node would cause it
            log.info("signal %d is delivered, although too many others have been sent to tell whether it is a duplicate", held.sig)
        return found is not None

    def _probe(self, pid: int) -> Sample:
        """Return the present time and a process's PID as tracepoints show them, which is outside of all namespaces.

        waitid(2) passes a tracepoint with that PID, even if the process is not a child.
        """
        assert self._waits is not None
        with contextlib.suppress(ChildProcessError):
            os.waitid(os.P_PID, pid, os.WEXITED | os.WNOHANG | os.WNOWAIT)
        return max(self._waits.take()[0], default=Sample(0, 0, (0,)))  # an overrun leaves the latest

    def close(self) -> None:
        """Stop recording; idempotent."""
        for recorder in (self._signals, self._waits):
            if recorder is not None:
                recorder.close()
        self._signals = self._waits = None


def _runnable_ticks(pid: int) -> int | None:
    """Return the CPU time of a process in clock ticks, or None unless it is runnable."""
    with contextlib.suppress(ProcessLookupError):
        if pid and (stat := procfs.stat(pid)).state in "RD":
            return stat.utime + stat.stime
    return None
