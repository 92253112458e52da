"""Quotas on the connections and memory that local users and other nodes may occupy in omdiscd (docs/security.md has the table)."""

from __future__ import annotations

import contextlib
import threading
from collections import Counter
from collections.abc import Iterator

from mig.errors import MigError

MAX_REQUEST = 64 << 10
"""Bytes of one request on the control socket, all its frames together."""
USER_CONNECTIONS = 2048
USER_REQUESTS = 2048
"""Maximum number of one user's requests that have no final answer yet."""
USER_REQUEST_BYTES = 2 << 20
"""Maximum bytes of one user's unanswered and partly received requests."""
USER_ANSWER_BYTES = 64 << 20
"""Maximum bytes of answers that one user's clients have not read."""
NODE_CONNECTIONS = 512
NODE_REQUEST_BYTES = 64 << 20
TOGETHER = 4
"""All users but root, and all nodes, together get this multiple of a limit: one person may have many user ids."""


class OverLimit(MigError):
    """A quota is used up."""


class Quota:
    """One resource, counted by owner (a user id or a node id).  Thread-safe."""

    def __init__(self, kind: str, what: str, limit: int) -> None:
        """``kind``: "user" or "node"; ``what``: the unit, for messages."""
        self.kind, self.what, self.limit = kind, what, limit
        self.total = TOGETHER * limit
        self._used: Counter[int] = Counter()
        self._others = 0  # of all but root, whom they must not lock out
        self._lock = threading.Lock()

    def take(self, owner: int, amount: int = 1) -> None:
        """Charge ``amount`` to ``owner``. Raises :class:`OverLimit`, charging nothing, if that would exceed a limit."""
        with self._lock:
            if self._used[owner] + amount > self.limit:
                raise self._refusal(f"{self.kind} {owner} has reached omdiscd's limit of {self.limit} {self.what}")
            if owner and self._others + amount > self.total:
                raise self._refusal(f"all {self.kind}s together have reached omdiscd's limit of {self.total} {self.what}")
            self._add(owner, amount)

    def release(self, owner: int, amount: int = 1) -> None:
        """Give ``amount`` back to the quota of ``owner``."""
        with self._lock:
            self._add(owner, -amount)

    @contextlib.contextmanager
    def held(self, owner: int, amount: int = 1) -> Iterator[None]:
        """Charge ``amount`` to ``owner`` for the duration of a ``with`` block."""
        self.take(owner, amount)
        try:
            yield
        finally:
            self.release(owner, amount)

    def _add(self, owner: int, amount: int) -> None:
        self._used[owner] += amount
        self._others += amount if owner else 0
        if not self._used[owner]:
            del self._used[owner]

    @staticmethod
    def _refusal(why: str) -> OverLimit:
        return OverLimit(f"{why}; the request was not carried out", hint="try again when other commands have ended")
