"""omdiscd to its fork server.

The fork server has imported every helper and forks them on request (``omdiscd.guests.forkserver``). Each message is one JSON packet
without an ``op``.
"""

from __future__ import annotations

from mig.messages.message import Message
from mig.records import record


@record(frozen=True, kw_only=True)
class Forked(Message, by="the fork server"):
    """The helper has been forked. Its pidfd is attached."""

    pid: int


@record(frozen=True, kw_only=True)
class Fork(Message, by="omdiscd", answered=(Forked,)):
    """Fork a helper. The descriptor of its log is attached, followed by the descriptors that it inherits."""

    module: str
    """The module whose ``main()`` the helper runs."""
    args: list[str]
    fds: list[int]
    """The numbers that the descriptors are to have."""
    env: dict[str, str]


@record(frozen=True, kw_only=True)
class Ready(Message, by="the fork server"):
    """The fork server has finished its imports and accepts requests."""

    ready: bool = True


@record(frozen=True, kw_only=True)
class Ended(Message, by="the fork server"):
    """A helper has exited."""

    ended: int
    """The helper's PID."""
    status: int
    """The helper's exit status, or the negated number of the signal that killed it."""


NEWS = (Forked, Ready, Ended)
