"""The description of a job that starts on a host by exec, without a dump and restore. It is part of ``prepare``."""

from __future__ import annotations

from dataclasses import field
from typing import Any

from mig.messages.message import Message
from mig.records import record

NO_LOGIN = (1 << 32) - 1


@record(frozen=True, kw_only=True)
class OpenFile(Message):
    """An inherited descriptor. Exactly one of ``path``, ``external`` and ``copy_of`` is set."""

    fd: int
    flags: int = 0
    """As for open(2)."""
    path: str = ""
    """The file, device or terminal to open, without symbolic links."""
    position: int = 0
    shared: int = -1
    """Its index among the shared files of the facts, if processes at home have the same open file description."""
    external: int = -1
    """The ID of the pipe."""
    copy_of: int = -1
    """The index of an earlier descriptor with the same open file description."""


@record(frozen=True, kw_only=True)
class Start(Message):
    """The arguments of execve(2), and the state of the process that an exec preserves. Its IDs are in the facts."""

    program: bytes
    argv: list[bytes]
    environment: list[bytes]
    cwd: str
    files: list[OpenFile] = field(default_factory=list)
    umask: int = 0o022
    policy: int = 0
    """The scheduling class."""
    nice: int = 0
    oom_score_adj: int = 0
    login_uid: int = NO_LOGIN
    """The user whom getlogin(3) names."""
    limits: list[tuple[int, int]] = field(default_factory=list)
    """The soft and hard limit of each resource, in the order of their numbers."""
    bounding: int = 0
    """The capability bounding set, as a mask. Likewise the next two sets."""
    inheritable: int = 0
    ambient: int = 0
    ignored: int = 0
    """The mask of ignored signals."""
    blocked: int = 0
    """The mask of blocked signals."""
    settings: list[Any] = field(default_factory=list)
    """Further attributes (``mig.criu.process_attrs``)."""
    realtime: int = 0
    """Home's wall clock, in nanoseconds."""
    prefixes: dict[int, bytes] = field(default_factory=dict)
    """The contents of its input pipes (``mig.channels.unread_input``)."""
