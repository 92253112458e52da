"""Extract the first relevant error from CRIU's log. :mod:`mig.criu.causes` explains it."""

from __future__ import annotations

import re

from mig.criu.causes import cause
from mig.errors import MigError

_ERROR = re.compile(r"Error \([^)]*\): .*")

NOISE = (
    "RLIMIT_NOFILE",  # CRIU tries to raise its own limit, and continues if it lacks CAP_SYS_RESOURCE
    "Unable to create tun",  # a feature probe in containers without /dev/net/tun
    "cgroupns not supported. This is not fatal",
)
"""Error lines that CRIU also prints when it succeeds."""


def errors(text: str) -> list[str]:
    """Return all Error lines of a log, without timestamps and without :data:`NOISE`."""
    found = (m.group() for m in map(_ERROR.search, text.splitlines()) if m)
    return [line for line in found if not any(n in line for n in NOISE)]


def first_error(text: str) -> str:
    """Return the log's first Error line, which names the cause, or "" if there is none."""
    found = errors(text)
    return found[0] if found else ""


class CriuError(MigError):
    """CRIU failed or died.  ``first_error`` is the line of its log that names the cause."""

    def __init__(self, message: str, *, first_error: str = "", reasons: list[str] | None = None, hint: str = "") -> None:
        super().__init__(message, reasons=reasons, hint=hint)
        self.first_error = first_error

    @classmethod
    def of(cls, line: str, doing: str) -> CriuError:
        """Build the error for a log ``line`` from a ``dump`` or ``restore``: the explanation is the message, and the line is a reason."""
        says, remedy = cause(line, doing)
        return cls(says, first_error=line, reasons=[f"CRIU: {line}"], hint=remedy)


class CriuKilled(CriuError):
    """CRIU was killed by a signal during a dump. The processes may crash if they were left in its parasite code."""
