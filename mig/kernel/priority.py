"""Set the CPU priority of omdiscd and its helpers.

Processes are moved off busy nodes, so the code that moves them must not wait behind that load. But the process still runs while its move
is prepared, and high-priority helpers would preempt it for 40 ms at a time. So helpers start at normal priority, and are raised only for
the pause, until the memory has arrived. If they stayed raised, the helpers of many busy guests would starve omdiscd and each new move.
"""

from __future__ import annotations

import contextlib
import os
import threading
from collections.abc import Iterable

HIGH = -10
"""The nice value for high priority. A guest keeps its own.

At 0, a node with 46 busy processes on 0.4 CPUs was suspected dead half of the time. At -15, starting the helpers stalled the moving
process for 80-96 ms on a two-core machine.
"""
ORDINARY = 0

_always_high: list[threading.Thread] = []


def high() -> None:
    """Give this thread and its future children high priority for good. Does nothing where that is not permitted, as in some containers."""
    _always_high.append(threading.current_thread())
    _set(os.PRIO_PROCESS, 0, HIGH)


def ordinary(pid: int = 0) -> None:
    """Give this process, or ``pid``, and its future children normal priority."""
    _set(os.PRIO_PROCESS, pid, ORDINARY)


def group_high(more: Iterable[int] = ()) -> None:
    """Give high priority to our process group, which contains a helper's own helpers, and to the single-threaded processes ``more``."""
    _set_group(more, HIGH)


def group_ordinary(more: Iterable[int] = ()) -> None:
    """Undo :func:`group_high`, except for the threads that have called :func:`high`."""
    _set_group(more, ORDINARY)
    for thread in _always_high:
        if thread.native_id is not None and thread.is_alive():
            _set(os.PRIO_PROCESS, thread.native_id, HIGH)


def _set_group(more: Iterable[int], nice: int) -> None:
    _set(os.PRIO_PGRP, 0, nice)
    for pid in more:
        _set(os.PRIO_PROCESS, pid, nice)


def _set(which: int, who: int, nice: int) -> None:
    with contextlib.suppress(PermissionError, ProcessLookupError):
        os.setpriority(which, who, nice)
