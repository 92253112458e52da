"""Detect that a guest has polled its shared standard input in vain while home had some, and has never read that input.

Such input is forwarded only to a guest that waits (:mod:`mig.channels.gate`). An immediate preview would let the workers on one queue read
the same task. Only calls that name descriptor 0 in their registers can be recognized: a select(2) for it alone, as in ``read -t 0``,
FIONREAD, and a read(2) that fails with EAGAIN.
"""

from __future__ import annotations

import errno
import os
import termios
from collections.abc import Iterable

from mig.kernel.tracepoints import Recorder, Sample, now_ns
from mig.model import External

_DELAY_NS = 500_000_000
"""How long home may have had input before its offer arrives."""
_READ, _IOCTL = "sys_exit_read", "sys_enter_ioctl"
_EVENTS = {
    "sys_exit_select": "ret == 0",
    "sys_exit_pselect6": "ret == 0",
    _READ: f"ret == -{errno.EAGAIN}",
    _IOCTL: f"fd == 0 && cmd == {termios.FIONREAD}",
}
_WARNING = (
    "it has polled its standard input and found nothing, because a pipe with other readers is forwarded only to a job that waits; "
    "if it needed that input, poll with a timeout or run it at home (mosrun -h)"
)


def is_shared_stdin(e: External) -> bool:
    """Return whether the external is a standard input that is forwarded on demand."""
    return e.kind == "pipe" and e.dir == "r" and e.shared and not e.mirrored and any(fd == 0 for _, fd in e.holders)


class MissedPolls:
    """The detector for one pipe. It finds nothing before :meth:`start`."""

    def __init__(self) -> None:
        self._recorders: dict[str, Recorder] = {}
        self._offered_ns = self._supplied_ns = 0
        self._pipe, self._first_readers = "", set[int]()
        self._unread = 0  # as last seen, without a preview
        self._has_exited = False
        self.is_missed = False
        """Whether the guest has polled in vain, here or in an earlier cell, and has read nothing since."""

    def start(self, cgroup: str) -> None:
        """Record the calls in ``cgroup``. Blocking; raises ``OSError``."""
        for event, condition in _EVENTS.items():
            self._recorders[event] = Recorder(f"syscalls/{event}", condition, (), cgroup=cgroup, arguments=True)

    def watch(self, pipe: str, pids: Iterable[int], unread: int) -> None:
        """Note the pipe's link target in /proc, the processes of the arriving guest, and the bytes that it has brought along."""
        self._pipe, self._unread, self._supplied_ns = pipe, unread, now_ns() if unread else 0
        self._first_readers = set(filter(self._has_pipe, pids))

    @property
    def has_news(self) -> bool:
        """Whether there are calls that have not been judged yet."""
        return any(recorder.has_news for recorder in self._recorders.values())

    def on_offer(self) -> None:
        """Note that home has input."""
        self._offered_ns = self._offered_ns or max(now_ns() - _DELAY_NS, self._supplied_ns)

    def on_supply(self) -> None:
        """Note that the offered input is about to reach the guest's empty pipe."""
        self.judge(0)
        self._offered_ns, self._supplied_ns = 0, now_ns()

    def on_data(self) -> None:
        """Note that the input which was requested at the last :meth:`on_supply` has arrived."""
        if self._pipe:
            self._offered_ns = self._supplied_ns
            self.on_supply()

    def on_written(self, n: int) -> None:
        """Note that the pipe now has these ``n`` bytes. A guest with O_NONBLOCK gets them without waiting, and may never read them."""
        self._unread = n

    def on_read(self) -> None:
        """Note that the guest has got input or its end, so that its earlier polls have only delayed it."""
        self.is_missed = False

    def judge(self, unread: int) -> None:
        """Update :attr:`is_missed`, given that the pipe has ``unread`` bytes."""
        if unread < self._unread:
            self._unread, self.is_missed = unread, False
        for event, recorder in self._recorders.items() if self._offered_ns else ():
            calls, _ = recorder.take(since_ns=self._offered_ns)
            self.is_missed |= not self._unread and any(self._is_poll(event, call) for call in calls)

    def _is_poll(self, event: str, call: Sample) -> bool:
        first, second, _ = call.values
        if event == _READ:
            return first == 0 and self._has_pipe(call.pid)
        if event == _IOCTL:  # Java's buffered streams also ask after each read, and do not depend on the answer
            return not self._supplied_ns and self._has_pipe(call.pid)
        return first == 1 and second != 0

    def _has_pipe(self, pid: int) -> bool:
        try:
            return os.readlink(f"/proc/{pid}/fd/0") == self._pipe
        except OSError:  # it has exited
            return pid in self._first_readers

    def on_exit(self) -> None:
        """Note that the guest will read no more."""
        self.judge(self._unread)
        self._has_exited = True

    def take(self) -> list[str]:
        """Return the warning if it is due, once."""
        is_due, self._has_exited = self.is_missed and self._has_exited, False
        return [_WARNING] if is_due else []

    def close(self) -> None:
        """Stop recording. Idempotent."""
        while self._recorders:
            self._recorders.popitem()[1].close()
