"""The owner's rules for when a machine leaves the pool and when it rejoins, parsed from the configuration."""

from __future__ import annotations

import re
from typing import Literal

from mig.records import record

LeaveOn = Literal["login", "console-login", "active-user", "never"]

LEAST_IDLE = 10.0
"""The shortest detectable idle time in seconds: the kernel updates a terminal's access time only every 8 s."""
_UNITS = {"ms": 0.001, "s": 1.0, "m": 60.0, "h": 3600.0, "": 1.0}


@record(frozen=True)
class Rejoin:
    """The rule to rejoin the pool ``seconds`` after the owner has logged out or, with ``idle``, after the last input."""

    seconds: float = 300.0
    idle: bool = True

    @classmethod
    def parse(cls, text: str) -> Rejoin:
        """Parse a delay such as ``5m``, ``90s``, ``1h``, ``0`` or ``5m idle``. Raises ``ValueError`` for anything else."""
        m = re.fullmatch(r"(\d+(?:\.\d+)?)\s*(ms|s|m|h|)(\s+idle)?", text.strip())
        if m is None:
            raise ValueError(f"{text!r} is not a time like '5m', '90s' or '5m idle'")
        seconds = float(m[1]) * _UNITS[m[2]]
        if m[3] and seconds < LEAST_IDLE:
            raise ValueError(f"{text!r}: the kernel notes a terminal's input only every 8 s; at least '{LEAST_IDLE:.0f}s idle'")
        return cls(seconds, bool(m[3]))


@record(frozen=True)
class Rules:
    """The settings of :class:`mig.config.Config` that govern leaving and rejoining the pool; they are documented there."""

    leave_on: LeaveOn = "never"
    rejoin: Rejoin = Rejoin()
    linger: bool = False
    owner_load: float = 0.5
    ignored: frozenset[str] = frozenset()
    """PAM services whose sessions do not indicate a person (cron, sudo, …)."""
