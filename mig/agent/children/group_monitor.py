"""Detects signals to the root's process group at home, for the children whose deputies cannot join it.

Under ``no_new_privs`` or a seccomp filter the root's deputy cannot choose a PID, so the agent creates the child deputies, in another
session. But it can fork the *group monitor*: a deputy with an arbitrary PID, which only a signal to the whole group or unit reaches.
"""

from __future__ import annotations

import asyncio
import logging
import signal
from collections.abc import Callable

from mig.agent.children import spawn
from mig.agent.deputy_link import DeputyLink
from mig.deputy import link
from mig.messages.children import Origin

log = logging.getLogger(__name__)


class GroupMonitor:
    """The group monitor of one guest. ``on_signal`` gets each signal's number, sender's PID and origin."""

    def __init__(self, on_signal: Callable[[int, int, Origin | None], None]) -> None:
        self.deputy: DeputyLink | None = None
        self._on_signal = on_signal
        self._is_stopped = False

    async def start(self, root: DeputyLink, pgid: int) -> None:
        """Have ``root`` fork the monitor into group ``pgid``, unless it exists. Raises ``OSError`` and ``TimeoutError``."""
        if self.deputy is None:
            if not await asyncio.to_thread(spawn.filters_allow_spawner, root.deputy.pid):
                raise PermissionError("its seccomp filter forbids the deputy to fork")
            self.deputy = DeputyLink(await spawn.unnamed(root, pgid), self._signalled, self._killed)

    def poll(self) -> None:
        """Report a SIGSTOP, which cannot be caught."""
        if self.deputy is not None and not self._is_stopped and self.deputy.poll_sigstop():
            self._is_stopped = True
            self._on_signal(signal.SIGSTOP, 0, None)

    def close(self) -> None:
        """End the monitor; idempotent."""
        if (deputy := self.deputy) is not None:
            self.deputy = None
            deputy.kill(signal.SIGKILL)
            deputy.close()

    def _signalled(self, s: link.Signal) -> None:
        if s.sig == signal.SIGCONT:
            self._is_stopped = False
        elif s.code != link.SI_KERNEL:  # the root's deputy forwards SIGCONT and a terminal's signals to the whole group
            self._on_signal(s.sig, s.pid, s.origin)

    def _killed(self) -> None:
        self.close()
        self._on_signal(signal.SIGKILL, 0, None)
