"""The reason why a guest is stalled, as ``mosps`` shows it at home."""

from __future__ import annotations

from collections.abc import Callable
from enum import IntEnum, auto


class Cause(IntEnum):
    """The causes of a stall. If several apply, the first is shown."""

    OUTPUT = auto()  # the guest has exited, and nobody reads its last output
    MOUNT = auto()  # its restart waits for a file system
    RESTART = auto()  # it cannot be restarted from its checkpoint yet
    GUARD = auto()  # its guard does not permit it to run
    FILE = auto()  # on a guard: it needs a file that only its home has
    PLACE = auto()  # it is stored, and the last attempt to resume it failed
    SILENT_HOST = auto()  # its lease has expired, because its keeper is not heard
    KEEPER = auto()  # what its keeper reports


class StallReasons:
    """Tracks the causes of a stall, and calls ``show`` with the text of the most important one."""

    def __init__(self, show: Callable[[str], None]) -> None:
        self._show = show
        self._reasons: dict[Cause, str] = {}

    def set(self, cause: Cause, why: str) -> None:
        """Set the text for a cause; an empty ``why`` clears the cause."""
        self._reasons[cause] = why
        self._show(next((why for _, why in sorted(self._reasons.items()) if why), ""))

    def clear(self, *causes: Cause) -> None:
        for cause in causes:
            self.set(cause, "")
