"""Takes the signals that the rest of a guest sends to a part's descendants between their dump and the start of the reverse deputy.

They stay pending in the frozen originals. Once those are killed, a signal reaches nothing until the group monitor runs, and is reported.
"""

from __future__ import annotations

import contextlib
import dataclasses
import logging
import signal
from collections.abc import Mapping
from pathlib import Path

from mig.agent.children.originals import Originals
from mig.kernel import procfs
from mig.kernel.tracepoints import Counter
from mig.messages.children import ChildSignal

log = logging.getLogger(__name__)

_MAX_TARGETS = 100
"""The most PIDs and process groups in one filter, whose text has to fit in a page."""


class DescendantSignals:
    """The signals for the originals below the host PID ``root``. ``numbers`` maps the dumped tree's host PIDs to those in the cell."""

    def __init__(self, root: int, numbers: Mapping[int, int]) -> None:
        self._root, self._numbers = root, numbers
        self._pids = sorted(numbers.keys() - {root})
        self._counters: list[Counter] = []
        self._has_lost_original = False

    def take(self, cgroup: Path) -> list[ChildSignal]:
        """Return the signals so far, by PID in the cell, and count those that the guest in ``cgroup`` sends from now on. Blocking."""
        if not self._pids:
            return []
        self._watch(cgroup)
        signals = Originals([self._root, *self._pids], self._numbers.values()).collect()
        self._has_lost_original = not all(map(procfs.state, self._pids))  # it was reaped, so its fatal signal is unknown
        # As in a move, the host's other signals stay behind (:mod:`mig.cell.late_stops`). A fatal one has no known sender.
        wanted = (m for m in signals if m.sender or m.sig in (signal.SIGSTOP, signal.SIGCONT) or procfs.state(m.pid) == "Z")
        return [dataclasses.replace(m, pid=self._numbers[m.pid], sender=0) for m in wanted]

    def _watch(self, cgroup: Path) -> None:
        targets = {0}
        for pid in self._pids:
            with contextlib.suppress(ProcessLookupError):
                group = int(procfs.status(pid).fields["NSpgid"].split()[-1])
                targets |= {self._numbers[pid], -group % (1 << 32), -group % (1 << 64)}  # the field is the unsigned register
        condition = f"sig != 0 && ({' || '.join(f'pid == {pid}' for pid in targets)})" if len(targets) <= _MAX_TARGETS else "sig != 0"
        try:
            for call in ("kill", "rt_sigqueueinfo"):
                self._counters.append(Counter(f"syscalls/sys_enter_{call}", condition, cgroup=str(cgroup)))
        except OSError as e:  # on a host without tracepoints, every guest has a warning
            log.warning("a signal that misses a part's descendant is not detected: %s", e)

    def may_have_missed(self) -> bool:
        """Return whether there was a signal that :meth:`take` may not have returned."""
        return self._has_lost_original or any(counter.read() for counter in self._counters)

    def close(self) -> None:
        """Stop counting. Idempotent."""
        while self._counters:
            self._counters.pop().close()
