"""Forwarding of signals from the deputy to the guest, and of stops from the guest to the deputy."""

from __future__ import annotations

import contextlib
import signal
from collections.abc import Callable, Iterable

from mig.agent.deputy_handle import DeputyHandle
from mig.agent.guest import HomeGuest
from mig.agent.resources.externals import Externals
from mig.deputy import link
from mig.messages import home
from mig.tasks import POLL_S, poll

GROUP_SIGNALS = {signal.SIGINT, signal.SIGQUIT, signal.SIGTSTP, signal.SIGHUP, signal.SIGTTIN, signal.SIGTTOU, signal.SIGWINCH}
"""Signals that a terminal sends to a whole process group."""


def is_for_group(s: link.Signal) -> bool:
    """Return whether the signal is meant for the guest's process group, and not only for its root."""
    return (s.code == link.SI_KERNEL and s.sig in GROUP_SIGNALS) or s.sig == signal.SIGCONT


def to_message(s: link.Signal, sender: int = 0) -> home.Signal:
    """Return the message that forwards a signal. ``sender``: see :attr:`mig.messages.home.Signal.sender`."""
    return home.Signal(sig=s.sig, group=is_for_group(s), sender=sender, origin=s.origin)


class SignalForwarder:
    """Sends signals to the guest's keeper, and queues them while the guest is being moved, dumped, stored or restarted."""

    def __init__(self, guest: HomeGuest, send: Callable[[home.Signal], None], deputy: DeputyHandle, externals: Externals) -> None:
        self._guest, self._send, self._deputy, self._externals = guest, send, deputy, externals
        self._queued: list[home.Signal] = []

    def notify_terminal(self, s: link.Signal) -> bool:
        """Update the proxied terminal for a signal.  Return True if the cell's terminal raises that signal by itself."""
        terminal = self._externals.terminal
        if terminal is not None and s.sig == signal.SIGWINCH and s.code == link.SI_KERNEL:
            terminal.winsize_changed()
            return True
        if terminal is not None and s.sig == signal.SIGCONT:
            terminal.check_foreground()  # a guest that reads before its cell knows would be stopped again
        return False

    def forward(self, s: link.Signal) -> None:
        if self._guest.life.can_signal:
            self._send(to_message(s, s.pid))
        else:
            self._queued.append(to_message(s, s.pid if self._guest.life.is_reachable else 0))

    def replay(self, signals: Iterable[home.Signal]) -> None:
        """Replace the queue with the signals that a restarted guest must get again."""
        self._queued = list(signals)

    def flush(self) -> None:
        """Send the queued signals."""
        for m in self._queued:
            self._send(m)
        self._queued.clear()

    async def stop_deputy(self, sig: int, is_current: Callable[[], bool]) -> None:
        """Stop the deputy with the signal that has stopped the guest, if that report still ``is_current``."""
        if (terminal := self._externals.terminal) is not None:
            with contextlib.suppress(ConnectionError):
                await terminal.sync()  # the guest's output and modes must arrive before the shell takes the terminal
        if is_current():
            self._deputy.stop(sig)

    async def watch_sigstop(self) -> None:
        """Forward SIGSTOP, which the deputy cannot catch, by polling whether it is stopped.  Runs until cancelled."""
        while True:
            await poll(self._needs_sigstop, POLL_S)
            self.forward_stops()

    def forward_stops(self) -> None:
        """Forward SIGSTOP if the deputy has got one."""
        if self._needs_sigstop() and (deputy := self._deputy.link) is not None and deputy.poll_sigstop():
            self._send(home.Signal(sig=int(signal.SIGSTOP)))

    @property
    def has_queued_signals(self) -> bool:
        return bool(self._queued)

    def _needs_sigstop(self) -> bool:
        life = self._guest.life
        return life.word == "running" and not life.is_dumping and self._deputy.is_stopped()
