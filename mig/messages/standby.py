"""Agent or keeper to the omdiscd that started it.

A helper whose guest has exited may stand by for the next one (``mig.standby``). Each message is one packet. omdiscd ends a standby by
closing the socket.
"""

from __future__ import annotations

from mig.messages.message import Message
from mig.records import record


@record(frozen=True, kw_only=True)
class Wake(Message, op="wake", by="omdiscd"):
    """Serve the next guest. The descriptor of its log is attached, followed by those of ``fds``."""

    options: dict[str, str]
    """The command line of a new helper for that guest, by option."""
    fds: list[str]
    """The options whose values are descriptors."""
    env: dict[str, str]


@record(frozen=True, kw_only=True)
class Mounted(Message, op="mounted", by="the keeper"):
    """The keeper has this mount of home's files. A request that names it may arrive before the keeper is idle."""

    mount: str


@record(frozen=True, kw_only=True)
class Idle(Message, op="idle", by="the helper", answered=(Wake,)):
    """The helper's guest has exited, and nothing of it is left."""

    key: str
    """Which guests the helper may serve next: those for which omdiscd computes the same key."""
