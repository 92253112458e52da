"""Correct the timers that CRIU would restore wrongly.

* A periodic timerfd stops at an expiration until somebody asks for its state, so CRIU would save it as disarmed.
* To the remaining time of an absolute timerfd CRIU adds only the clock's whole seconds. It would expire up to a second early, and a
  disarmed one at once.
* CRIU restores a timerfd's remaining time, although the guest's clocks run on during the pause. So it is armed again for its deadline.
* CRIU arms every itimer that has an interval, although those of CPU time keep theirs while they are disarmed.
* CRIU creates POSIX timers in the main thread, whose CPU time ``CLOCK_THREAD_CPUTIME_ID`` would then measure.
"""

from __future__ import annotations

import fcntl
import re
import time
from collections.abc import Iterable, Iterator
from typing import Any, NamedTuple

from mig.kernel import clocks, libc, pidfd, procfs

_TARGET = "anon_inode:[timerfd]"
_ABSTIME, _CANCEL_ON_SET = 1, 2
_SET_TICKS = 0x40085400
_S = 10**9
_PROMPT_NS, _TRIES = 500_000, 5
_BASES = {8: time.CLOCK_REALTIME, 9: time.CLOCK_BOOTTIME}
"""The clocks behind ``CLOCK_REALTIME_ALARM`` and ``CLOCK_BOOTTIME_ALARM``."""
_STATE = re.compile(rb"clockid: (\d+)\nticks: (\d+)\nsettime flags: (\d+)\nit_value: \((\d+), (\d+)\)\nit_interval: \((\d+), (\d+)\)")
_OWN_THREAD = 0xFFFFFFFE
"""The kernel's ID of the calling thread's CPU clock. That of another thread has the complement of its TID above the three low bits."""


class Deadline(NamedTuple):
    """An armed timerfd. ``due`` is its next expiration by the guest's clock; times are nanoseconds."""

    fd: int
    clock: int
    flags: int
    due: int
    interval: int
    ticks: int

    def at(self, now: int) -> tuple[int, int]:
        """Return the time from ``now`` to the next expiration, or 0 if there is none, and the number of unread ones."""
        if now < self.due:
            return self.due - now, self.ticks
        if not self.interval:
            return 0, self.ticks + 1
        periods, rest = divmod(now - self.due, self.interval)
        return self.interval - rest, self.ticks + periods + 1


def deadlines(targets: procfs.Targets) -> dict[int, list[int]]:
    """Return the fields of each :class:`Deadline` of the frozen processes, by their PIDs in the guest. Raises ``OSError``.

    This also makes the kernel count the missed periods, which /proc omits.
    """
    found: dict[int, list[int]] = {}
    for pid, its in targets.items():
        for fd in (fd for fd, to in its.items() if to == _TARGET):
            with pidfd.borrowed(pid, fd) as ours:
                for _ in _until_prompt():
                    libc.timerfd_gettime(ours)
                    state = _STATE.search(procfs.read(f"/proc/self/fdinfo/{ours}"))
                    assert state is not None
                    clock, ticks, flags, seconds, ns, every_s, every_ns = map(int, state.groups())
                    now = _now(pid, clock, flags)
            interval = every_s * _S + every_ns
            if left := seconds * _S + ns or (interval if ticks else 0):
                due = now + left
                if max(due, interval, ticks) < 1 << 63:  # else it never expires, and does not fit a message
                    found.setdefault(procfs.inner(pid), []).extend(Deadline(fd, clock, flags, due, interval, ticks))
    return found


def rearm(pid: int, fields: list[int]) -> None:
    """Arm the timerfds of the restored, still frozen process ``pid`` for their :func:`deadlines`. Raises ``OSError``."""
    if not clocks.has_namespaces():
        return
    for timer in map(Deadline._make, zip(*[iter(fields)] * len(Deadline._fields), strict=False)):
        with pidfd.borrowed(pid, timer.fd) as ours:
            for _ in _until_prompt():
                left, ticks = timer.at(_now(pid, timer.clock, timer.flags))
                base = time.clock_gettime_ns(_BASES.get(timer.clock, timer.clock)) if left and timer.flags & _ABSTIME else 0
                libc.timerfd_settime(ours, timer.flags, base + left, timer.interval)
            if ticks:
                fcntl.ioctl(ours, _SET_TICKS, ticks.to_bytes(8, "little"))


def _until_prompt() -> Iterator[None]:
    """Repeat a loop's body if it was preempted. The timer is late by the time between its state and the reading of the clock."""
    for _ in range(_TRIES):
        began = time.monotonic_ns()
        yield
        if time.monotonic_ns() - began < _PROMPT_NS:
            return


def _now(pid: int, clock: int, flags: int) -> int:
    """Return the time of the clock that a timer of ``pid`` follows. A relative timer ignores steps of the wall clock."""
    clock = _BASES.get(clock, clock)
    if clock == time.CLOCK_REALTIME and flags & _ABSTIME:
        return time.time_ns()
    return clocks.now(clocks.offsets_of(pid))[clock == time.CLOCK_BOOTTIME]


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
