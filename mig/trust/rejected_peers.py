"""Count the errors that unknown or broken peers cause, and log each source and kind at most once a minute."""

from __future__ import annotations

import logging
import time

from mig.records import record

MINUTE = 60.0
MOST = 256
"""The maximum number of (source, kind) pairs tracked. Further ones share one line, because an attacker has any number of addresses."""


@record()
class _Seen:
    logged_at: float
    since: int = 0


class Strangers:
    """A rate limiter with bounded memory for log lines about rejected peers. Thread-safe, except that a count may be lost."""

    def __init__(self, minute: float = MINUTE) -> None:
        self.total = 0
        self._minute = minute
        self._seen: dict[tuple[str, str], _Seen] = {}

    def line(self, now: float, source: str, what: str) -> str:
        """Count an error, and return its log line, or "" if one was logged less than a minute ago. ``now`` is in monotonic seconds."""
        self.total += 1
        key = (source, what[:200])
        seen = self._seen.get(key)
        if seen is None and len(self._seen) >= MOST:
            self._seen = {k: s for k, s in self._seen.items() if now - s.logged_at < self._minute}
            if len(self._seen) >= MOST:
                key = ("many addresses", "more of the same, or other things")
                seen = self._seen.get(key)
        if seen is not None and now - seen.logged_at < self._minute:
            seen.since += 1
            return ""
        more = f" ({seen.since} more since the last line)" if seen is not None and seen.since else ""
        self._seen[key] = _Seen(now)
        return f"{key[0]}: {key[1]}{more}"

    def say(self, log: logging.Logger, source: str, what: str) -> None:
        """Count an error, and log it unless the rate limit suppresses it."""
        if line := self.line(time.monotonic(), source, what):
            log.warning("%s", line)
