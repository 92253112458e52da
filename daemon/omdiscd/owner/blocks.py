"""Combines the reasons to refuse guests. The node accepts guests while nobody (owner, administrator, shutdown) blocks it."""

from __future__ import annotations

from collections.abc import Callable


class Blocks:
    """The active blocks on this node, by requester. ``changed(accepting, why_not)`` is called at each change."""

    def __init__(self, changed: Callable[[bool, str], None]) -> None:
        self._changed = changed
        self._reasons: dict[str, str] = {}

    def set(self, who: str, why: str) -> None:
        """Set the block of requester ``who`` with the reason ``why``, or clear it if ``why`` is ""."""
        before = self.why
        if why:
            self._reasons[who] = why
        else:
            self._reasons.pop(who, None)
        if self.why != before:
            self._changed(not self._reasons, self.why)

    @property
    def why(self) -> str:
        """Return the reasons of all active blocks, or "" if the node accepts guests."""
        return "; ".join(self._reasons.values())
