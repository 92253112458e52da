"""Detects signals to the root's process group at home, for the children whose deputies cannot join it.

Under ``no_new_privs`` or a seccomp filter the root's deputy cannot choose a PID, so the agent creates the child deputies, in another
session. But it can fork the *group monitor*: a deputy with an arbitrary PID, which only a signal to the whole group or unit reaches.

A shell script that runs one command after another gets one too, because its present command may be too young to have a deputy.
"""

from __future__ import annotations

import asyncio
import logging
import math
import os
import signal
import time
from collections.abc import Callable

from mig.agent.children import spawn
from mig.agent.deputy_link import DeputyLink
from mig.deputy import link
from mig.kernel import procfs
from mig.kernel.ptrace import HARMLESS_SIGNALS
from mig.messages.children import MONITOR, ChildSignal, Origin
from mig.shells import is_shell

log = logging.getLogger(__name__)

_SHORT_JOB_S = 2.0
"""A wrapper script that ends sooner, as around a compiler, does not pay for a monitor."""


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


class ScriptMonitor(GroupMonitor):
    """Tells the keeper that a signal to the root was for its whole group. ``forward`` sends that."""

    def __init__(self, forward: Callable[[ChildSignal], None]) -> None:
        super().__init__(self._report)
        self._forward = forward
        self._due_at = time.monotonic() + _SHORT_JOB_S

    async def on_command_exit(self, root: DeputyLink | None, args: bytes, pgid: int) -> None:
        """Start the monitor at the first exit of a child in the root's group, if the root with these ``args`` is a shell."""
        if not is_shell(os.path.basename(os.fsdecode(args.partition(b"\0")[0]))):
            return
        if root is not None and time.monotonic() > self._due_at and procfs.state(root.deputy.pid) not in ("T", "t"):
            self._due_at = math.inf
            try:
                await self.start(root, pgid)
            except (OSError, TimeoutError) as e:
                log.info("the process group has no monitor: %r", e)

    def _report(self, sig: int, sender: int, origin: Origin | None) -> None:
        if sig != signal.SIGKILL and sig not in HARMLESS_SIGNALS:  # for SIGKILL, see mig.agent.termination.root_exit
            self._forward(ChildSignal(pid=MONITOR, sig=sig, sender=sender, origin=origin))
