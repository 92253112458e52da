"""Why a guest stands still, as ``mosps`` shows it at home."""

from __future__ import annotations

from enum import IntEnum, auto

from mig.model import GuestState


class Cause(IntEnum):
    """If several hold, the first is shown."""

    OUTPUT = auto()  # it has ended, and its last output is not read
    RESTART = auto()  # it cannot be restarted from its checkpoint yet
    GUARD = auto()  # its guard does not permit it to run
    FILE = auto()  # on a guard: it needs a file that only its home has
    PLACE = auto()  # it is stored, and the last attempt to resume it failed
    SILENT_HOST = auto()  # its lease has expired, because its keeper is not heard
    KEEPER = auto()  # what its keeper reports


class StallReasons:
    """Keeps ``row.stands`` up to date."""

    def __init__(self, row: GuestState) -> None:
        self._row = row
        self._reasons: dict[Cause, str] = {}

    def set(self, cause: Cause, why: str) -> None:
        """An empty ``why`` clears the cause."""
        self._reasons[cause] = why
        self._row.stands = next((why for _, why in sorted(self._reasons.items()) if why), "")

    def clear(self, *causes: Cause) -> None:
        """These no longer hold."""
        for cause in causes:
            self.set(cause, "")
