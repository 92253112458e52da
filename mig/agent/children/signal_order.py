"""Forward a signal that has reached several deputies to parents before their children.

kill(2) signals a whole process group at once, but the deputies report one by one. A shell whose child died first would run its next
command, or exit with status 0, before it got the signal itself.
"""

from __future__ import annotations

import signal
import time
from collections.abc import Iterable
from weakref import WeakSet

from mig.agent.children.signal_clock import busy_ticks
from mig.agent.deputy_link import DeputyLink

_ORDERED = frozenset((signal.SIGHUP, signal.SIGINT, signal.SIGQUIT, signal.SIGABRT, signal.SIGUSR1, signal.SIGUSR2, signal.SIGTERM))
"""The signals with which programs are ended. Others may come in floods."""
_WAIT_S, _POLL_S = 0.5, 0.001


class SignalOrder:
    """The order of the reports of one guest's deputies."""

    def __init__(self) -> None:
        self._stalled: WeakSet[DeputyLink] = WeakSet()
        """Those that have not been idle since a wait for them timed out."""

    def let_go_first(self, ancestors: Iterable[DeputyLink], sig: int) -> None:
        """Handle the reports of ``ancestors``, oldest first, before a descendant's of ``sig``. Blocks briefly while one is busy."""
        for deputy in ancestors if sig in _ORDERED else ():
            deadline = time.monotonic() + _WAIT_S * (deputy not in self._stalled)
            while (is_busy := busy_ticks(deputy.deputy.pid) is not None) and time.monotonic() < deadline:
                time.sleep(_POLL_S)
            self._stalled.add(deputy) if is_busy else self._stalled.discard(deputy)
            deputy.drain()
