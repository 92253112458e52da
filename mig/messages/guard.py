"""A job's home to its guard.

One connection for each checkpoint, which began at the guard's omdiscd with ``guard``.  A process there takes it: first the files that the
job uses (``mig/guard/files``), then images and memory.
"""

from __future__ import annotations

from dataclasses import field
from typing import Any

from mig.errors import ErrorMap
from mig.messages.message import Message
from mig.records import record


@record(frozen=True, kw_only=True)
class Refused(Message, op="refused", by="the guard"):
    """It cannot have this checkpoint; the last one stays."""

    error: ErrorMap


@record(frozen=True, kw_only=True)
class Given(Message, op="given", by="home's helper"):
    """To the home agent: the guard has a checkpoint, or not."""

    bytes: int = 0
    """That were sent."""
    error: ErrorMap | None = None


@record(frozen=True, kw_only=True)
class Ready(Message, op="ready", by="the guard"):
    """The first message: it takes a checkpoint."""


@record(frozen=True, kw_only=True)
class Counts(Message, op="counts", by="the guard"):
    """All of the checkpoint is on its disk, and counts from now on."""


@record(frozen=True, kw_only=True)
class Output(Message, op="output", by="the guard"):
    """What the job has said there; so many bytes follow."""

    size: int


@record(frozen=True, kw_only=True)
class Has(Message, op="has", by="the guard"):
    """What it has of the job's memory: fingerprints follow in so many messages."""

    parts: int


@record(frozen=True, kw_only=True)
class Known(Message, op="known", by="the guard"):
    """A part of them: process, number of the block, fingerprints."""

    blocks: list[tuple[int, int, bytes]]


@record(frozen=True, kw_only=True)
class Checkpoint(Message, op="checkpoint", by="home", answered=(Has, Refused)):
    """This comes; the contents of the files follow what the guard has answered."""

    number: int
    files: list[tuple[str, int]]
    """Name and size of each image."""
    state: dict[str, Any]
    """As :class:`mig.checkpoints.disk.State`."""
    key: bytes | None = None
    """Of the fingerprints of its memory; missing: that is in the images."""
    memory: int = 0
    """Its bytes."""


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
    """That was all of it.  ``ranges``: the memory of each process."""

    ranges: dict[int, list[tuple[int, int]]] = field(default_factory=dict)
