"""The event log behind ``mosctl events``: a ring buffer of recent events, and a queue for each follower."""

from __future__ import annotations

import asyncio
import logging
import time
from collections import deque
from collections.abc import Callable
from typing import Any

from mig.model import EventMap
from omdiscd.event_text import level, line

log = logging.getLogger("omdiscd")

KEEP = 1000
_MAX_BACKLOG = 200
"""Maximum backlog of a follower, in events, before it is disconnected."""


class Events:
    """The recent events of this node, its agents and its keepers. ``on_event`` is called with each new one."""

    def __init__(self, on_event: Callable[[EventMap], None] = lambda event: None) -> None:
        self._on_event = on_event
        self._ring: deque[EventMap] = deque(maxlen=KEEP)
        self._followers: set[asyncio.Queue[EventMap | None]] = set()

    def add(self, kind: str, **event: Any) -> None:
        """Record an event of this node with the current time."""
        self.relay({"t": time.time(), "kind": kind, **event})

    def relay(self, event: EventMap) -> None:
        """Record an event that an agent or a keeper reported; it becomes a line of our log."""
        log.log(level(event), "%s", line(event))
        self._ring.append(event)
        self._on_event(event)
        for q in list(self._followers):
            if q.qsize() >= _MAX_BACKLOG:
                self._followers.discard(q)
                q.put_nowait(None)
            else:
                q.put_nowait(event)

    def since(self, t: float) -> list[EventMap]:
        """Return the buffered events that are later than wall time ``t``."""
        return [e for e in self._ring if float(e.get("t", 0)) > t]

    def follow(self) -> asyncio.Queue[EventMap | None]:
        """Return a queue that receives all future events, and None if its reader falls too far behind. Release it with :meth:`unfollow`."""
        q: asyncio.Queue[EventMap | None] = asyncio.Queue()
        self._followers.add(q)
        return q

    def unfollow(self, q: asyncio.Queue[EventMap | None]) -> None:
        """Stop delivering events to queue ``q``."""
        self._followers.discard(q)
