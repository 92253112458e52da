"""Forward a signal that has reached several deputies to parents before their children.

kill(2) signals a whole process group at once, but the deputies report one by one. A shell whose child died first would run its next
command, or exit with status 0, before it got the signal itself.
"""

from __future__ import annotations

import signal
from collections.abc import Iterable

from mig.agent.children.signal_clock import FLOODED_TICKS, busy_ticks
from mig.agent.deputy_link import DeputyLink
from mig.kernel import procfs
from mig.kernel.ptrace import STOP_SIGNALS
from mig.messages.children import ChildSignal

_HARMLESS = {signal.SIGCHLD, signal.SIGURG, signal.SIGWINCH, signal.SIGCONT, *STOP_SIGNALS}


def fatal_mask(signals: Iterable[ChildSignal]) -> int:
    """Return the mask of those signals that end a process by default."""
    return sum(1 << (sig - 1) for sig in {m.sig for m in signals} - _HARMLESS if 0 < sig < signal.NSIG)


def have_reported(deputies: Iterable[DeputyLink], mask: int, first_ticks: dict[DeputyLink, int]) -> bool:
    """Handle the deputies' reports in turn. Return False if one may yet report a signal in ``mask``, or its own SIGKILL.

    ``first_ticks`` keeps their CPU times between the calls of one wait.
    """
    for deputy in deputies:
        ticks = busy_ticks(pid := deputy.deputy.pid, mask)
        if procfs.is_dying(pid) or (ticks is not None and ticks < first_ticks.setdefault(deputy, ticks) + FLOODED_TICKS):
            return False
        deputy.drain()
    return True
