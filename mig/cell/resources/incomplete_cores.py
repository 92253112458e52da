"""Detect a crash during post-copy. A core dump does not wait for a userfaultfd, so it has zeros for the pages that have yet to arrive."""

from __future__ import annotations

import signal
from pathlib import Path

from mig.cell.resources.local_calls import OnFailure
from mig.kernel.tracepoints import Counter

_DUMPING = "SIGQUIT", "SIGILL", "SIGTRAP", "SIGABRT", "SIGBUS", "SIGFPE", "SIGSEGV", "SIGXCPU", "SIGXFSZ", "SIGSYS"
_CRASH = f"sa_handler == 0 && ({' || '.join(f'sig == {signal.Signals[name]:d}' for name in _DUMPING)})"


class IncompleteCores:
    """The crashes of one guest on ``node``, from :meth:`start` until :meth:`close`."""

    def __init__(self, node: str) -> None:
        self._node = node
        self._crashes: Counter | None = None
        self._is_due = False

    def start(self, cgroup: Path, on_failure: OnFailure) -> None:
        """Begin to count, before the guest runs."""
        try:
            self._crashes = Counter("signal/signal_deliver", _CRASH, cgroup=str(cgroup))
        except OSError as e:
            on_failure(e)

    def take(self) -> list[str]:
        """Return the warning, once."""
        if self._crashes is not None and self._crashes.read():
            self.close()
        is_due, self._is_due = self._is_due, False
        what = f"one of its processes crashed while its memory was on the way to {self._node}, so a core dump has zeros for missing pages"
        return [f"{what}; for a complete one, move it with migrate --mode full or run it at home (mosrun -h)"] if is_due else []

    def close(self) -> None:
        """Stop counting, because all memory has arrived. Idempotent."""
        if (crashes := self._crashes) is not None:
            self._crashes, self._is_due = None, bool(crashes.read())
            crashes.close()
