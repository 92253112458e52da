"""Credit-based flow control for a guest's output. No I/O."""

from __future__ import annotations

from collections.abc import Callable


class CreditWindow:
    """A window that grants credit so that at most ``window`` bytes are in flight or buffered, apart from what a drain delivers.

    Output that a restarted guest merely repeats is not buffered, so the guest catches up even if the reader at home is slow.
    """

    def __init__(self, window: int, give: Callable[[int], None]) -> None:
        self._window, self._give = window, give
        self._due = 0  # credit that was given and not used

    def open(self) -> None:
        """Start over with a new sender, which has no credit."""
        self._due = 0

    def received(self, n: int) -> None:
        """Account for ``n`` received bytes."""
        self._due -= n

    def replenish(self, kept: int, repeated: int) -> None:
        """Grant more credit, given that ``kept`` bytes are buffered and the next ``repeated`` bytes will be dropped."""
        credit = min(self._window, repeated + max(0, self._window - kept)) - self._due
        if credit > 0:
            self._due += credit
            self._give(credit)
