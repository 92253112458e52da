"""What passed between a guest and its terminal since a mark, so that it can pass once more without its user noticing.  Pure.

The guest is given what was typed piece by piece, as it asks for it: programs throw away what was typed before their question.  What was
typed is small, and stays in memory.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator
from typing import NamedTuple

from mig.channels.frames import Kind
from mig.channels.output_dedup import Delivered
from mig.channels.replay_log import Tape
from mig.channels.tty_modes import Modes


class Typed(NamedTuple):
    """One frame of input: DATA, or EOF with the character that stands for it."""

    kind: Kind
    text: bytes


class Told(NamedTuple):
    """The guest was told of a WINSIZE or of TERMIOS when it had written so much."""

    at: int
    kind: Kind
    payload: bytes


class TerminalPast:
    """Everything since the first mark.  ``on_differs``: see :class:`Delivered`."""

    def __init__(self, on_differs: Callable[[int, str], None]) -> None:
        self.output = Delivered(on_differs)
        self.typed: Tape[Typed] = Tape()
        self.told: Tape[Told] = Tape()
        self.modes: Tape[Modes] = Tape()
        self._then: dict[int, tuple[Modes, bytes]] = {}

    @property
    def _all(self) -> tuple[Delivered, Tape[Typed], Tape[Told], Tape[Modes]]:
        return self.output, self.typed, self.told, self.modes

    @property
    def busy(self) -> bool:
        """The guest writes or reads what it had written or read."""
        return bool(self.output.left or self.typed.left)

    @property
    def repeats(self) -> bool:
        """The guest has not come to where it was."""
        return bool(self.busy or self.modes.left)

    @property
    def needed(self) -> bool:
        """There is a mark, or something to be repeated."""
        return bool(self._then) or self.repeats

    def has(self, mark: int) -> bool:
        """Whether :meth:`rewind` can go there."""
        return mark in self._then

    def mark(self, number: int, modes: Modes, size: bytes) -> None:
        """The guest can be put back to this moment, at which its terminal is like this."""
        self._then[number] = modes, size
        for part in self._all:
            part.mark(number)

    def forget(self, before: int) -> None:
        """Marks with smaller numbers are not needed any more; -1: none is."""
        self._then = {n: then for n, then in self._then.items() if n >= before >= 0}
        for part in self._all:
            part.forget(before)

    def rewind(self, to: int) -> tuple[Modes, bytes]:
        """The guest is back at this mark, where modes and size were these; later marks are void."""
        for part in self._all:
            part.rewind(to)
        self._then = {n: then for n, then in self._then.items() if n <= to}
        return self._then[to]

    def tell(self, kind: Kind, payload: bytes) -> None:
        """The guest is told this, for the first time."""
        self.told.add(Told(self.output.at, kind, payload))

    def due(self) -> Iterator[Told]:
        """What the guest had been told when it had written what it has now."""
        while self.told.left and (self.told.peek().at <= self.output.at or not self.output.left):
            yield self.told.next()

    def unread(self, text: bytes) -> bytes:
        """The guest has stopped or ended and not read ``text``, the last of what it was given: returns what is for the next who reads the
        terminal.  It had read the rest before, so that this is still its own."""
        left, others = len(text), 0
        while left and (last := self.typed.last()) is not None:
            n = min(left, len(last.text))
            split = (last._replace(text=last.text[:-n]), last._replace(text=last.text[-n:])) if n < len(last.text) else ()
            others += 0 if self.typed.undo(*split) else n
            left -= n
        return text[:left] + text[len(text) - others :]
