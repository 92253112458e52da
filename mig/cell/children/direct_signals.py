"""Delivers a signal once to a guest at home whose sender has signalled both a process and its deputy, as ``pkill NAME`` does.

The tracepoint ``signal_generate`` shows which processes a sender has signalled. Without it every signal is forwarded. The signals for the
root have a record of their own, which those of a busy program on this node cannot overwrite.
"""

from __future__ import annotations

import asyncio
import contextlib
import logging
import math
import os
import time
from collections import deque
from collections.abc import Callable
from typing import NamedTuple

from mig import timeouts
from mig.kernel import procfs
from mig.kernel.tracepoints import Recorder, Sample, now_ns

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
    deliver: Callable[[], object]
    until_ticks: int
    until: float


class _Record:
    """The recent signals from kill(2) and sigqueue(3) that match ``condition``. The constructor blocks, and raises ``OSError``."""

    def __init__(self, condition: str) -> None:
        self._recorder = Recorder("signal/signal_generate", f"(code == 0 || code == -1) && {condition}", ["pid", "sig"])
        self.since_ns, self.overrun_ns = now_ns(), 0
        self.unmatched: deque[Sample] = deque(maxlen=_MAX_SIGNALS)

    def update(self, oldest_ns: int) -> None:
        new, is_overrun = self._recorder.take(since_ns=max(oldest_ns, self.since_ns))
        while self.unmatched and self.unmatched[0].time_ns < oldest_ns:
            self.unmatched.popleft()
        self.unmatched += new
        if is_overrun or len(new) > _MAX_SIGNALS:
            self.overrun_ns = now_ns()

    def remove(self, sender: int, values: tuple[int, ...], first_ns: int, end_ns: float = math.inf) -> bool:
        """Remove one signal with this receiver and number from that time, and return whether there was one."""
        if found := next((s for s in self.unmatched if first_ns <= s.time_ns < end_ns and (s.pid, s.values) == (sender, values)), None):
            self.unmatched.remove(found)
        return found is not None

    def close(self) -> None:
        self._recorder.close()


class DirectSignals:
    """The recent signals on this node, and the deputies' reports that wait for their senders to finish. ``warn`` tells the user."""

    def __init__(self, warn: Callable[[str], None]) -> None:
        self._warn = warn
        self._signals: _Record | None = None
        self._of_root: dict[int, _Record] = {}  # by its PID as tracepoints show it
        self._waits: Recorder | None = None
        self._has_warned = False
        self._held: deque[_Held] = deque()
        self._timer: asyncio.TimerHandle | None = None

    def start(self) -> None:
        """Begin to record. Blocking, so it may be called in a thread; all other methods belong to the main thread."""
        try:
            self._waits = Recorder("sched/sched_process_wait", "pid >= 0", ["pid"], thread=os.getpid())
            self._signals = _Record("pid > 0")
        except OSError as e:
            log.warning("a signal to both the guest and its deputy will arrive twice: %s", e)

    async def follow_root(self, here: int) -> None:
        """Record the signals for the process with this local PID separately. Call it after :meth:`start`."""
        if self._signals is None:
            return
        (pid,) = self._probe(here).values
        try:
            record = await asyncio.to_thread(_Record, f"pid == {pid}")
            record.since_ns, self._of_root[pid] = now_ns(), record  # earlier signals may have been matched in the other record
        except OSError as e:
            log.warning("the signals for its first process have no record of their own: %s", e)
        if self._signals is None:  # it was closed meanwhile
            self.close()

    def forward(self, find: Callable[[], int | None], sig: int, sender: int, deliver: Callable[[], object]) -> None:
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
        wanted, own = (*probe.values, held.sig), self._of_root.get(probe.values[0])
        for record in filter(None, (self._signals, own)):
            record.update(oldest)
        if self._signals.remove(held.sender, wanted, oldest, math.inf if own is None else own.since_ns):
            return True
        if own is not None and own.remove(held.sender, wanted, oldest):
            return True
        # An overrun is common on a busy node. It has hidden nothing if the signal for the deputy, sent at the same time, is on record.
        is_on_record = any(s.time_ns >= oldest and (s.pid, s.values[1]) == (held.sender, held.sig) for s in self._signals.unmatched)
        if (own or self._signals).overrun_ns > max(oldest, 0) and not (is_on_record or self._has_warned):
            self._has_warned = True
            self._warn(
                f"signal {held.sig} from process {held.sender} may have reached it twice, because too many others were sent at home "
                "to tell whether that one also went to the real process, as with pkill; signal only the PID that mosps shows"
            )
        return False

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
        for recorder in (self._signals, self._waits, *self._of_root.values()):
            if recorder is not None:
                recorder.close()
        self._signals, self._waits, self._of_root = None, None, {}


def _runnable_ticks(pid: int) -> int | None:
    """Return the CPU time of a process in clock ticks, or None unless it is runnable."""
    with contextlib.suppress(ProcessLookupError):
        if pid and (stat := procfs.stat(pid)).state in "RD":
            return stat.utime + stat.stime
    return None
