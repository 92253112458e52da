"""Detect that a guest has polled its shared standard input in vain while home had some, and has never read that input.

Such input is forwarded only to a guest that waits (:mod:`mig.channels.gate`). An immediate preview would let the workers on one queue read
the same task. Only select(2) for descriptor 0 alone, as in ``read -t 0``, can be recognized by its registers.
"""

from __future__ import annotations

from mig.kernel.tracepoints import Recorder, now_ns
from mig.model import External

_DELAY_NS = 500_000_000
"""How long home may have had input before its offer arrives."""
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
        self._recorders: list[Recorder] = []
        self._offered_ns = self._supplied_ns = 0
        self._is_missed = self._has_exited = False

    def start(self, cgroup: str) -> None:
        """Record the calls in ``cgroup``. Blocking; raises ``OSError``."""
        for call in ("select", "pselect6"):
            self._recorders.append(Recorder(f"syscalls/sys_exit_{call}", "ret == 0", (), cgroup=cgroup, arguments=True))

    @property
    def has_news(self) -> bool:
        """Whether there are calls that have not been judged yet."""
        return any(recorder.has_news for recorder in self._recorders)

    def on_offer(self) -> None:
        """Note that home has input."""
        self._offered_ns = self._offered_ns or max(now_ns() - _DELAY_NS, self._supplied_ns)

    def on_supply(self) -> None:
        """Note that the offered input is about to reach the guest's pipe."""
        for recorder in self._recorders if self._offered_ns else ():
            calls = (sample.values for sample in recorder.take(since_ns=self._offered_ns)[0])
            self._is_missed |= any(count == 1 and readers for count, readers, _ in calls)
        self._offered_ns, self._supplied_ns = 0, now_ns()

    def on_read(self) -> None:
        """Note that the guest has got input or its end, so that its earlier polls have only delayed it."""
        self._is_missed = False

    def on_exit(self) -> None:
        """Note that the guest will read no more."""
        self.on_supply()
        self._has_exited = True

    def take(self) -> list[str]:
        """Return the warning if it is due, once."""
        is_due, self._has_exited = self._is_missed and self._has_exited, False
        return [_WARNING] if is_due else []

    def close(self) -> None:
        """Stop recording. Idempotent."""
        while self._recorders:
            self._recorders.pop().close()
