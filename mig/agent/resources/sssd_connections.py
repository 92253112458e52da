"""End the guest's connections to SSSD before a checkpoint or split, which they would prevent (:mod:`mig.name_service`).

The keeper first makes the guest's further writes fail, so a request is either answered or repeated on a new connection. One that was
made at home is left to SSSD's idle timeout, because its state is unknown.
"""

from __future__ import annotations

import asyncio
import contextlib
import time
from collections.abc import AsyncIterator

from mig import timeouts
from mig.channels.sockets import SocketEnd
from mig.name_service import SssdSession

_WAIT_S, _POLL_S = 1.0, 0.005


class SssdConnections:
    """The connections to SSSD that a guest has made in its cells."""

    def __init__(self) -> None:
        self._sessions: dict[SocketEnd, SssdSession] = {}
        self._enders, self._is_checkpoint = 0, False

    def follow(self, end: SocketEnd, path: str) -> None:
        """Follow a new connection to the socket ``path``, if that is SSSD's."""
        if (session := SssdSession.to(path)) is None:
            return

        def on_reply(data: bytes) -> None:
            session.on_reply(data)
            if self._enders and session.may_end:
                end.refuse_input()

        end.on_write, end.on_read = session.on_request, on_reply
        self._sessions = {other: state for other, state in self._sessions.items() if not other.closed} | {end: session}

    @contextlib.asynccontextmanager
    async def ended(self, *, is_checkpoint: bool = False) -> AsyncIterator[None]:
        """End those that can be, and within the block each further one after its first lookup."""
        self._enders += 1
        self._is_checkpoint |= is_checkpoint
        try:
            ending = [end for end, session in self._sessions.items() if session.may_end]
            for end in ending:
                end.refuse_input()
            deadline = time.monotonic() + _WAIT_S * timeouts.factor()
            while not all(end.is_over for end in ending) and time.monotonic() < deadline:  # a host of an older version keeps them
                await asyncio.sleep(_POLL_S)
            yield
        finally:
            self._enders -= 1
            self._is_checkpoint &= not is_checkpoint

    def must_finish(self, end: object) -> bool:
        """Return whether the channel ``end`` must not be held, because a checkpoint's freeze waits until it has ended."""
        return self._is_checkpoint and end in self._sessions
