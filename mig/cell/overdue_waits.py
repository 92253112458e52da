"""Detects a wait that never times out, because each checkpoint starts its timeout again (:mod:`mig.deputy.restart_syscalls`)."""

from __future__ import annotations

import contextlib
import time
from collections.abc import Iterable

from mig.deputy.restart_syscalls import Call, repeated_timeout_s
from mig.kernel import procfs

_SWITCHES = 12
"""The most context switches of a thread that stays in one call from a dump to the next, which the freezer and ptrace cause."""


class OverdueWaits:
    """The timed waits that the checkpoints in one cell have restarted."""

    def __init__(self) -> None:
        self._since: dict[Call, float] = {}
        self._switches: dict[Call, int] = {}
        self._dumped_at = 0.0
        self._has_warned = False

    def on_freeze(self, calls: Iterable[Call]) -> list[str]:
        """Note the ``calls`` of the frozen guest. Return a warning, once, if one of them should have timed out by now."""
        now, before, self._since = time.monotonic(), self._since, {}
        for c in calls:
            if timeout := repeated_timeout_s(c):
                is_same = c in self._switches and _switches(c) <= self._switches[c] + _SWITCHES and now - self._dumped_at < timeout
                self._since[c] = before.get(c, now) if is_same else now
                if now - self._since[c] > timeout and not self._has_warned:
                    self._has_warned = True
                    what = f"a poll or sleep of {timeout:g} s does not end, because each checkpoint starts its timeout again"
                    return [f"{what}; if it relies on that timeout, take checkpoints at a longer interval (mosrun -A)"]
        return []

    def on_dump(self) -> None:
        """Note that the dump is over, and the guest about to resume."""
        self._switches, self._dumped_at = {c: _switches(c) for c in self._since}, time.monotonic()


def _switches(c: Call) -> int:
    with contextlib.suppress(ProcessLookupError):
        return int(procfs.status(c.pid, c.tid).fields["voluntary_ctxt_switches"])
    return 0
