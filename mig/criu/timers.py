"""Correct the timers that CRIU would restore wrongly.

* A periodic timerfd stops at an expiration until somebody asks for its state, so CRIU would save it as disarmed.
* To the remaining time of an absolute timerfd CRIU adds only the clock's whole seconds. It would expire up to a second early, and a
  disarmed one at once.
* CRIU arms every itimer that has an interval, although those of CPU time keep theirs while they are disarmed.
* CRIU creates POSIX timers in the main thread, whose CPU time ``CLOCK_THREAD_CPUTIME_ID`` would then measure.
"""

from __future__ import annotations

import os
from collections.abc import Iterable
from typing import Any

from mig.kernel import libc, procfs

_TARGET = "anon_inode:[timerfd]"
_ABSTIME, _CANCEL_ON_SET = 1, 2
_OWN_THREAD = 0xFFFFFFFE
"""The kernel's ID of the calling thread's CPU clock. That of another thread has the complement of its TID above the three low bits."""


def count_expirations(targets: procfs.Targets) -> None:
    """Make the kernel count the missed periods of the frozen processes' timers, which /proc omits. Raises ``OSError``."""
    for pid, its in targets.items():
        for fd in (fd for fd, to in its.items() if to == _TARGET):
            ours = libc.pidfd_getfd(pid, fd)
            try:
                libc.timerfd_gettime(ours)
            finally:
                os.close(ours)


def correct_files(entries: Iterable[Any]) -> bool:
    """Patch the timerfds among the entries of ``files.img``, so that none stops or expires early. Return whether there are any."""
    timers = [e.tfd for e in entries if e.HasField("tfd")]
    for t in timers:
        if t.ticks and not (t.vsec or t.vnsec):
            t.vsec, t.vnsec = t.isec, t.insec
        if t.settime_flags == _ABSTIME | _CANCEL_ON_SET and (t.vsec or t.vnsec):  # only an absolute timer reports a step of the clock
            t.vsec += 1
        else:
            t.settime_flags = 0
    return bool(timers)


def correct_core(core: Any) -> bool:
    """Patch the itimers and POSIX timers in a core image, and return whether any has changed.

    The kernel does not show whose CPU time a timer measures. One that signals a single thread is taken to measure that thread's.
    """
    timers = core.tc.timers
    disarmed = [t for t in (timers.virt, timers.prof) if (t.isec or t.iusec) and not (t.vsec or t.vusec)]
    for t in disarmed:
        t.isec = t.iusec = 0
    of_threads = [t for t in timers.posix if t.clock_id == _OWN_THREAD and t.notify_thread_id > 0]
    for t in of_threads:
        t.clock_id &= ~(t.notify_thread_id << 3)
    return bool(disarmed or of_threads)
