"""Credit-based flow control for pipes and terminals (:class:`CreditWindow`), and for sockets (:class:`Allowance`). No I/O."""

from __future__ import annotations

from collections.abc import Callable


class CreditWindow:
    """A window that grants credit so that at most ``window`` bytes are in flight or buffered, apart from what a drain delivers.

    Output that a restarted guest merely repeats is not buffered, so the guest catches up even if the reader at home is slow.
    Otherwise credit is granted in steps of at least ``step`` bytes.
    """

    def __init__(self, window: int, give: Callable[[int], None], step: int = 1) -> None:
        self._window, self._give, self._step = window, give, step
        self._due = 0

    @property
    def due(self) -> int:
        """The credit that was granted and whose bytes have not arrived."""
        return self._due

    def open(self, due: int = 0) -> None:
        """Start over with a sender that has ``due`` bytes of credit."""
        self._due = due

    def received(self, n: int) -> None:
        """Account for ``n`` received bytes."""
        self._due -= n

    def replenish(self, kept: int, repeated: int) -> None:
        """Grant more credit, given that ``kept`` bytes are buffered and the next ``repeated`` bytes will be dropped."""
        credit = min(self._window, repeated + max(0, self._window - kept)) - self._due
        if credit >= (1 if repeated else self._step):
            self._due += credit
            self._give(credit)


class Allowance:
    """The receiver's side of flow control: keeps at most ``window`` bytes in flight or buffered, apart from what a drain delivers."""

    def __init__(self, window: int, give: Callable[[int], None]) -> None:
        self._window, self._give = window, give
        self._debt = 0

    def open(self, pending: int) -> None:
        """Grant a new sender its initial credit, while ``pending`` bytes from the previous sender are still buffered."""
        self._debt = max(0, pending - self._window)
        if pending < self._window:
            self._give(self._window - pending)

    def owe(self, n: int) -> None:
        """Record that ``n`` buffered bytes arrived without credit, so that writing them returns none."""
        self._debt += n

    def written(self, n: int) -> None:
        """Return the credit for ``n`` bytes that have left the buffer."""
        paid = min(self._debt, n)
        self._debt -= paid
        if n > paid:
            self._give(n - paid)
