"""How much a guest may send us: pure."""

from __future__ import annotations

from collections.abc import Callable


class Room:
    """Gives credit so that never more than ``window`` bytes are on their way or kept in memory, but for what a drain brought at once.

    What a guest only repeats takes no room, so it goes on although the reader at home is slow: it did so before.
    """

    def __init__(self, window: int, give: Callable[[int], None]) -> None:
        self._window, self._give = window, give
        self._due = 0  # credit that was given and not used

    def open(self) -> None:
        """A new sender, without credit."""
        self._due = 0

    def received(self, n: int) -> None:
        """``n`` bytes have come."""
        self._due -= n

    def make(self, kept: int, repeated: int) -> None:
        """``kept`` bytes are in memory, and the next ``repeated`` ones that come will not be kept."""
        credit = min(self._window, repeated + max(0, self._window - kept)) - self._due
        if credit > 0:
            self._due += credit
            self._give(credit)
