"""The signals that a guest has got since its checkpoints, which a restart sends again. This module does no I/O."""

from __future__ import annotations

from mig.messages.home import Signal


class SignalLog:
    """Each signal with the checkpoint mark that precedes it."""

    def __init__(self) -> None:
        self._sent: list[tuple[int, Signal]] = []
        self._held: list[Signal] = []
        self._last_mark = 0

    def mark(self, number: int) -> None:
        """Log further signals as following the checkpoint ``number``."""
        self._last_mark = number

    def add(self, m: Signal, *, is_held: bool) -> None:
        """Log a signal. One that ``is_held`` during a dump belongs after that dump's mark, if it gets one."""
        self._held.append(m)
        if not is_held:
            self.on_sent()

    def on_sent(self) -> None:
        """Record that later checkpoints contain the effect of all signals so far."""
        self._sent += [(self._last_mark, m) for m in self._held]
        self._held.clear()

    def since(self, number: int) -> list[Signal]:
        """Return the signals that the guest has got after the checkpoint ``number``."""
        return [m for mark, m in self._sent if mark >= number] + self._held

    def forget(self, before: int) -> None:
        """Drop the signals that precede the checkpoint ``before``."""
        self._sent = [(mark, m) for mark, m in self._sent if mark >= before]

    def clear(self) -> None:
        """Drop all signals."""
        self._sent, self._held = [], []
