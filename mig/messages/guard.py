"""A job's home to its guard.

Each checkpoint is replicated over its own connection, which starts with ``guard`` at the guard's omdiscd. A helper there receives first
the files that the job uses (``mig/guard/files``), then the images and the memory.
"""

from __future__ import annotations

from dataclasses import field
from typing import Any

from mig.errors import ErrorMap
from mig.messages.message import Message
from mig.records import record


@record(frozen=True, kw_only=True)
class Refused(Message, op="refused", by="the guard"):
    """The guard rejects this checkpoint and keeps the previous one."""

    error: ErrorMap


@record(frozen=True, kw_only=True)
class Given(Message, op="given", by="home's helper"):
    """Report to the home agent whether the checkpoint was replicated to the guard."""

    bytes: int = 0
    """Bytes that were sent."""
    error: ErrorMap | None = None


@record(frozen=True, kw_only=True)
class Ready(Message, op="ready", by="the guard"):
    """The guard is ready to receive a checkpoint. This is the first message."""


@record(frozen=True, kw_only=True)
class Counts(Message, op="counts", by="the guard"):
    """The whole checkpoint is on the guard's disk and is valid from now on."""


@record(frozen=True, kw_only=True)
class Output(Message, op="output", by="the guard"):
    """The output that the job produced at the guard; ``size`` bytes follow."""

    size: int


@record(frozen=True, kw_only=True)
class Has(Message, op="has", by="the guard"):
    """Announce the fingerprints of the job's memory that the guard already has; they follow in ``parts`` messages."""

    parts: int


@record(frozen=True, kw_only=True)
class Known(Message, op="known", by="the guard"):
    """A batch of the guard's page fingerprints: process, block number and fingerprints of each block."""

    blocks: list[tuple[int, int, bytes]]


@record(frozen=True, kw_only=True)
class Checkpoint(Message, op="checkpoint", by="home", answered=(Has, Refused)):
    """Announce a checkpoint. The contents of its image files follow after the guard's reply."""

    number: int
    files: list[tuple[str, int]]
    """Name and size of each image."""
    state: dict[str, Any]
    """As :class:`mig.checkpoints.disk.State`."""
    key: bytes | None = None
    """The hash key of the memory fingerprints; missing if the memory is in the images."""
    memory: int = 0
    """Bytes of memory in the checkpoint."""


@record(frozen=True, kw_only=True)
class Page(Message, op="page", by="home"):
    """Memory of process ``pid``."""

    pid: int
    addr: int
    contents: bytes


@record(frozen=True, kw_only=True)
class Blocks(Message, op="blocks", by="home"):
    """Fingerprints of the checkpoint, as in ``known``."""

    blocks: list[tuple[int, int, bytes]]


@record(frozen=True, kw_only=True)
class All(Message, op="all", by="home", answered=(Counts, Refused)):
    """The checkpoint has been sent completely. ``ranges`` lists the memory ranges of each process."""

    ranges: dict[int, list[tuple[int, int]]] = field(default_factory=dict)
