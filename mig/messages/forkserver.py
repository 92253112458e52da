"""omdiscd to its nursery.

The process that has imported every helper and forks them (``omdiscd.guests.forkserver``).  Each message is JSON and one packet, without an
``op``.
"""

from __future__ import annotations

from mig.messages.message import Message
from mig.records import record


@record(frozen=True, kw_only=True)
class Forked(Message, by="the nursery"):
    """There it is.  A pidfd of it comes along."""

    pid: int


@record(frozen=True, kw_only=True)
class Fork(Message, by="omdiscd", answered=(Forked,)):
    """Fork a helper.  Its log comes along, then the descriptors that it is to have."""

    module: str
    """Whose ``main()`` it runs."""
    args: list[str]
    fds: list[int]
    """The numbers that the descriptors are to have."""
    env: dict[str, str]


@record(frozen=True, kw_only=True)
class Ready(Message, by="the nursery"):
    """Everything is imported: from now on it can fork."""

    ready: bool = True


@record(frozen=True, kw_only=True)
class Ended(Message, by="the nursery"):
    """A helper has ended."""

    ended: int
    """Its pid."""
    status: int
    """Its exit status, or the number of the signal that ended it, negative."""


NEWS = (Forked, Ready, Ended)
