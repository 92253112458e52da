"""Carries a SIGSTOP or SIGCONT to the copy if it was sent to the original on its host after the dump.

Signals from home are held during a move, but these bypass home. Other signals stay with the original: on a host they are usually its
shutdown's, which the move is meant to escape.
"""

from __future__ import annotations

import contextlib
import os
import signal
from collections.abc import Callable, Mapping

from mig.criu import images
from mig.kernel import procfs
from mig.kernel.ptrace import STOP_SIGNALS, stopped
from mig.os_errors import shortage

_STOP, _STOPS = 1 << (signal.SIGSTOP - 1), sum(1 << (sig - 1) for sig in STOP_SIGNALS)


class LateStops:
    """The job control state of the frozen originals in the images ``img``. ``numbers`` maps their host PIDs to those in the images."""

    def __init__(self, img: str, numbers: Mapping[int, int]) -> None:
        self._numbers = {pid: number for pid, number in numbers.items() if os.path.exists(f"{img}/core-{number}.img")}
        self._stopping = {pid for pid, number in self._numbers.items() if images.will_stop(img, number)}

    def signals(self, warn: Callable[[str], None]) -> list[tuple[int, int]]:
        """Return the PID in the images, and the signal, for each copy whose original has been stopped or continued since the dump."""
        found = []
        for pid, number in self._numbers.items():
            try:
                if sig := self._signal(pid):
                    found.append((number, sig))
            except OSError as e:
                if shortage(e):
                    warn(f"a SIGSTOP or SIGCONT for process {number} may have been missed during its move ({e}); send it again")
        return found

    def _signal(self, pid: int) -> int:
        status = procfs.status(pid)
        pending, is_stopped = status.shd_pending | status.sig_pending, status.fields["State"].startswith("T")
        if pid not in self._stopping:
            return int(signal.SIGSTOP) if is_stopped or pending & _STOP else 0
        if is_stopped or pending & _STOPS:
            return 0
        with stopped(pid) as thread:  # after CRIU's detach it may not have returned to its stop yet
            return 0 if thread.is_group_stopped else int(signal.SIGCONT)


def deliver(signals: list[tuple[int, int]], numbers: Mapping[int, int]) -> None:
    """Send the result of :meth:`LateStops.signals` to the copies. ``numbers`` maps their host PIDs to those in the cell."""
    pids = {number: pid for pid, number in numbers.items()}
    for number, sig in signals:
        if number in pids and sig in (signal.SIGSTOP, signal.SIGCONT):
            with contextlib.suppress(ProcessLookupError):
                os.kill(pids[number], sig)
