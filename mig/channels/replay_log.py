"""Things that happened in order, and may have to happen again from a mark on.  Pure."""

from __future__ import annotations

from typing import Generic, TypeVar

T = TypeVar("T")


class Tape(Generic[T]):
    """In memory: for what is small."""

    def __init__(self) -> None:
        self._things: list[T] = []
        self._at = 0
        self._old = 0  # what was there when the guest was put back last
        self._marks: dict[int, int] = {}

    @property
    def left(self) -> int:
        """How many have still to happen again."""
        return len(self._things) - self._at

    def mark(self, number: int) -> None:
        """:meth:`rewind` can go to this moment."""
        self._marks[number] = self._at

    def forget(self, before: int) -> None:
        """Marks with smaller numbers are not needed any more; -1: none is."""
        self._marks = {n: at for n, at in self._marks.items() if n >= before >= 0}
        first = min([self._at, *self._marks.values()])
        del self._things[:first]
        self._at, self._old = self._at - first, max(0, self._old - first)
        self._marks = {n: at - first for n, at in self._marks.items()}

    def rewind(self, to: int) -> None:
        """Back to this mark; later ones are void.  Raises ``KeyError`` when there is none."""
        self._at, self._old = self._marks[to], len(self._things)
        self._marks = {n: at for n, at in self._marks.items() if n <= to}

    def add(self, thing: T) -> None:
        """Something new has happened; what was left never will."""
        self.drop()
        if self._marks:
            self._things.append(thing)
            self._at += 1

    def drop(self) -> None:
        """What is left will not happen again."""
        del self._things[self._at :]

    def peek(self) -> T:
        """What happens again next."""
        return self._things[self._at]

    def next(self) -> T:
        """It has happened again."""
        self._at += 1
        return self._things[self._at - 1]

    def last(self) -> T | None:
        """What has happened last, since the last mark."""
        return self._things[self._at - 1] if self._at > max(self._marks.values(), default=0) else None

    def undo(self, done: T | None = None, undone: T | None = None) -> bool:
        """The last thing has not happened after all, or only ``done`` of it.  True: it, or ``undone``, is left to happen again, as it had
        before; False: it was new, and is forgotten."""
        at = self._at - 1
        again = at < self._old
        kept = [thing for thing in (done, undone if again else None) if thing is not None]
        if kept or not again:
            self._things[at : at + 1] = kept
            self._old += (len(kept) - 1) * again
        self._at = at + (done is not None)
        return again
