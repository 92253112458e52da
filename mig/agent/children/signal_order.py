"""Forward a signal that has reached several deputies to parents before their children.

kill(2) signals a whole process group at once, but the deputies report one by one. A shell whose child died first would run its next
command, or exit with status 0, before it got the signal itself.
"""

from __future__ import annotations

import signal
from collections.abc import Iterable

from mig.agent.children.signal_clock import has_reported
from mig.agent.deputy_link import DeputyLink
from mig.kernel.ptrace import HARMLESS_SIGNALS
from mig.messages.children import ChildSignal


def fatal_mask(signals: Iterable[ChildSignal]) -> int:
    """Return the mask of those signals that end a process by default."""
    return sum(1 << (sig - 1) for sig in {m.sig for m in signals} - HARMLESS_SIGNALS if 0 < sig < signal.NSIG)


def have_reported(deputies: Iterable[DeputyLink], mask: int, first_ticks: dict[DeputyLink, int]) -> bool:
    """Handle the deputies' reports in turn. Return False if one may yet report a signal in ``mask``, or its own SIGKILL.

    ``first_ticks`` keeps their CPU times between the calls of one wait.
    """
    return all(has_reported(deputy, first_ticks, mask) and not deputy.gone.is_set() for deputy in deputies)
