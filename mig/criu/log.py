"""CRIU's log: the first error that matters; :mod:`mig.criu.causes` says what it means."""

from __future__ import annotations

import re

from mig.criu.causes import cause
from mig.errors import MigError

_ERROR = re.compile(r"Error \([^)]*\): .*")

NOISE = (
    "RLIMIT_NOFILE",  # CRIU tries to raise its own limit; without CAP_SYS_RESOURCE it goes on with what it has
    "Unable to create tun",  # a feature probe in containers without /dev/net/tun
    "cgroupns not supported. This is not fatal",
)
"""Error lines that CRIU prints on its way to success."""


def errors(text: str) -> list[str]:
    """All Error lines of a log, without time stamps, noise left out."""
    found = (m.group() for m in map(_ERROR.search, text.splitlines()) if m)
    return [line for line in found if not any(n in line for n in NOISE)]


def first_error(text: str) -> str:
    """CRIU's own first Error line, which names the cause (the later ones only follow from it); empty when there is none."""
    found = errors(text)
    return found[0] if found else ""


class CriuError(MigError):
    """CRIU failed or died.  ``first_error`` is the line of its log that names the cause."""

    def __init__(self, message: str, *, first_error: str = "", reasons: list[str] | None = None, hint: str = "") -> None:
        super().__init__(message, reasons=reasons, hint=hint)
        self.first_error = first_error

    @classmethod
    def of(cls, line: str, doing: str) -> CriuError:
        """From the ``line`` that came while CRIU was ``doing`` a ``dump`` or a ``restore``: what it means, the line itself as a reason."""
        says, remedy = cause(line, doing)
        return cls(says, first_error=line, reasons=[f"CRIU: {line}"], hint=remedy)


class CriuKilled(CriuError):
    """CRIU died by a signal in the middle of a dump.  It runs code of its own in the processes, which crash if they are left in that."""
