"""Names of home's files that lead to the same files as when the process was frozen.

A restore opens files by their names.  If somebody at home gives such a name to another file meanwhile (a log is rotated, a program replaced
by a new version), the copy has that one, and nothing else would tell.
"""

from __future__ import annotations

from collections.abc import Iterable

from mig.kernel import libc

Key = tuple[int, int]


class SameFiles:
    """What these names lead to now."""

    def __init__(self, names: Iterable[str]) -> None:
        self._were = {name: _file(name) for name in names}

    def replaced(self) -> str:
        """A name that leads to another file since then; "" for none.  One that leads nowhere could not be opened, or was before."""
        return next((name for name, was in self._were.items() if (now := _file(name)) is not None and now != was), "")


def _file(name: str) -> Key | None:
    try:
        return libc.identity(name)
    except OSError:
        return None
