"""An in-memory log of events that can be replayed from a checkpoint mark, the position of a checkpoint in the log. No I/O."""

from __future__ import annotations


class ReplayLog[T]:
    """An in-memory log of small events, with checkpoint marks and a replay position."""

    def __init__(self) -> None:
        self._events: list[T] = []
        self._at = 0
        self._old = 0  # the log's length at the last rewind
        self._marks: dict[int, int] = {}

    @property
    def left(self) -> int:
        """The number of events that remain to be replayed."""
        return len(self._events) - self._at

    def mark(self, number: int) -> None:
        """Set checkpoint mark ``number`` at the current position."""
        self._marks[number] = self._at

    def forget(self, before: int) -> None:
        """Discard the checkpoint marks below ``before`` (-1: all), and the events that only they need."""
        self._marks = {n: at for n, at in self._marks.items() if n >= before >= 0}
        first = min([self._at, *self._marks.values()])
        del self._events[:first]
        self._at, self._old = self._at - first, max(0, self._old - first)
        self._marks = {n: at - first for n, at in self._marks.items()}

    def rewind(self, to: int) -> None:
        """Go back to mark ``to`` and discard later marks. Raises ``KeyError`` if there is no such mark."""
        self._at, self._old = self._marks[to], len(self._events)
        self._marks = {n: at for n, at in self._marks.items() if n <= to}

    def add(self, event: T) -> None:
        """Append a new event, discarding those that remained to be replayed."""
        self.drop()
        if self._marks:
            self._events.append(event)
            self._at += 1

    def drop(self) -> None:
        """Discard the events that remain to be replayed."""
        del self._events[self._at :]

    def peek(self) -> T:
        """Return the next event to replay, without advancing."""
        return self._events[self._at]

    def next(self) -> T:
        """Return the next event to replay, and advance past it."""
        self._at += 1
        return self._events[self._at - 1]

    def last(self) -> T | None:
        """Return the event before the current position, or None if there is none since the last mark."""
        return self._events[self._at - 1] if self._at > max(self._marks.values(), default=0) else None

    def undo(self, done: T | None = None, undone: T | None = None) -> bool:
        """Take back the last event, or only its part ``undone`` while its part ``done`` stands.

        Return True if the event was a replayed one, so that the undone part will be replayed again; False if it was new and is
        discarded.
        """
        at = self._at - 1
        again = at < self._old
        kept = [event for event in (done, undone if again else None) if event is not None]
        if kept or not again:
            self._events[at : at + 1] = kept
            self._old += (len(kept) - 1) * again
        self._at = at + (done is not None)
        return again
