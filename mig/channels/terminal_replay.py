"""Replay of a terminal session: logs the traffic since a checkpoint mark, so that a restart is invisible to the user. No I/O.

A checkpoint mark is the position of a checkpoint in the logs. Typed input is replayed piece by piece as the guest asks for it, because
programs flush input that was typed before their prompt. Typed input is small, and stays in memory.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator
from typing import NamedTuple

from mig.channels.frames import Kind
from mig.channels.output_dedup import OutputDedup
from mig.channels.replay_log import ReplayLog
from mig.channels.tty_modes import Modes


class Typed(NamedTuple):
    """One frame of input: DATA, or EOF with the character that stands for it."""

    kind: Kind
    text: bytes


class Change(NamedTuple):
    """A WINSIZE or TERMIOS frame that was sent to the guest when it had written ``at`` bytes."""

    at: int
    kind: Kind
    payload: bytes


class TerminalReplay:
    """The logs of a terminal's input, output and settings since the oldest checkpoint mark. For ``on_differs``, see
    :class:`OutputDedup`.
    """

    def __init__(self, on_differs: Callable[[int, str], None]) -> None:
        self.output = OutputDedup(on_differs)
        self.typed: ReplayLog[Typed] = ReplayLog()
        self.changes: ReplayLog[Change] = ReplayLog()
        self.modes: ReplayLog[Modes] = ReplayLog()
        self._then: dict[int, tuple[Modes, bytes]] = {}

    @property
    def _all(self) -> tuple[OutputDedup, ReplayLog[Typed], ReplayLog[Change], ReplayLog[Modes]]:
        return self.output, self.typed, self.changes, self.modes

    @property
    def busy(self) -> bool:
        """Whether the guest still has output to repeat or input to reread."""
        return bool(self.output.left or self.typed.left)

    @property
    def replaying(self) -> bool:
        """Whether the restarted guest has not yet caught up with its earlier run."""
        return bool(self.busy or self.modes.left)

    @property
    def needed(self) -> bool:
        """Whether there is a mark, or something to replay."""
        return bool(self._then) or self.replaying

    def has(self, mark: int) -> bool:
        """Return whether :meth:`rewind` can go to this mark."""
        return mark in self._then

    def mark(self, number: int, modes: Modes, size: bytes) -> None:
        """Set checkpoint mark ``number``, recording the terminal's current modes and window size."""
        self._then[number] = modes, size
        for part in self._all:
            part.mark(number)

    def forget(self, before: int) -> None:
        """Discard the checkpoint marks below ``before``; -1 discards all."""
        self._then = {n: then for n, then in self._then.items() if n >= before >= 0}
        for part in self._all:
            part.forget(before)

    def rewind(self, to: int) -> tuple[Modes, bytes]:
        """Go back to mark ``to``, discard later marks, and return the modes and window size at that mark."""
        for part in self._all:
            part.rewind(to)
        self._then = {n: then for n, then in self._then.items() if n <= to}
        return self._then[to]

    def record(self, kind: Kind, payload: bytes) -> None:
        """Log a new WINSIZE or TERMIOS frame for the guest at its current output position."""
        self.changes.add(Change(self.output.at, kind, payload))

    def due(self) -> Iterator[Change]:
        """Yield the logged size and mode changes that are due at the guest's current output position."""
        while self.changes.left and (self.changes.peek().at <= self.output.at or not self.output.left):
            yield self.changes.next()

    def unread(self, text: bytes) -> bytes:
        """Take back input ``text`` that the guest had not read when it stopped or exited; return the part for the terminal's next
        reader.

        Replayed input is not returned: the guest consumed it in its earlier run, so it will be replayed again.
        """
        left, others = len(text), 0
        while left and (last := self.typed.last()) is not None:
            n = min(left, len(last.text))
            split = (last._replace(text=last.text[:-n]), last._replace(text=last.text[-n:])) if n < len(last.text) else ()
            others += 0 if self.typed.undo(*split) else n
            left -= n
        return text[:left] + text[len(text) - others :]
