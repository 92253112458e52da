"""Polls omdiscd for the page.

This node is polled every second.  The other nodes' processes and the events each have a thread, so that a silent node delays nothing else.
The first failure ends the feed; the page reports it and starts a new one.
"""

from __future__ import annotations

import os
import queue
import threading
import time
from collections.abc import Callable, Iterator
from typing import Any

from omtools.client import Client, Lost
from omtools.web.updates import Updates

PERIOD_S = 1.0
NODES_PER_S = 20.0
"""Nodes whose processes are fetched per second.  A larger pool is refreshed less often."""
EVENTS_S = 3600.0
"""Age of the oldest events that a new page shows."""
_FIRST_REPORTS_S = 0.3
"""Head start for the threads, so that the first picture of a small pool is complete."""

Item = dict[str, Any]


def updates() -> Iterator[Item]:
    """Yield an update for the page every second.  Raises :class:`MigError` or :class:`Lost` when omdiscd stops answering."""
    inbox: queue.SimpleQueue[Item | Exception] = queue.SimpleQueue()
    state = Updates(os.geteuid())
    with Client() as client:
        for source in (_reports, _events):
            threading.Thread(target=_forward, args=(source, inbox), daemon=True).start()
        time.sleep(_FIRST_REPORTS_S)
        while True:
            while not inbox.empty():
                item = inbox.get()
                if isinstance(item, Exception):
                    raise item
                state.receive(item)
            update = state.next(time.time(), client.call("status"), client.call("guests", all=True)["guests"])
            yield update | {"services": client.call("services")["services"]}
            time.sleep(PERIOD_S)


def _forward(source: Callable[[Client], Iterator[Item]], inbox: queue.SimpleQueue[Item | Exception]) -> None:
    try:
        with Client() as client:
            for item in source(client):
                inbox.put(item)
        raise Lost("it ended the stream of events")
    except Exception as e:  # the main thread raises it
        inbox.put(e)


def _reports(client: Client) -> Iterator[Item]:
    while True:
        yield {"own_checkpoints": client.call("checkpoints")["checkpoints"]}
        for reply in filter(None, client.stream("processes", all=True, checkpoints=True)):
            if reply["more"]:
                yield {"report": reply}
            else:
                time.sleep(max(PERIOD_S, reply["asked"] / NODES_PER_S))


def _events(client: Client) -> Iterator[Item]:
    return filter(None, client.stream("events", pool=True, follow=True, since=time.time() - EVENTS_S))
