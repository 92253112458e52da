"""The journal of a move: a few records on each side, each made durable before what it announces is done.

It lies in the run-time directory (a tmpfs): a reboot ends journal and processes together, and the boot id tells the other side.
Source records: BEGIN, at home CAPTURED, FROZEN, UNLOCKED and NAMED with what an undo needs to know, COMMIT, then ARRIVED or ROLLED-BACK.
Destination records: PREPARED, then RUNNING or ABORTED (the tombstone: a copy
that may never start).  The two sides of a move on one machine (home -> home) have files of their own.

A record ends with a CRC-32 of itself, as the last key of its data, which older versions neither write nor look at.  Nothing is concluded
from what a damaged journal lacks.
"""

from __future__ import annotations

import contextlib
import errno
import os
import zlib
from pathlib import Path
from typing import Any

from mig import paths, wire
from mig.kernel import pidfd
from mig.model import ProcessId
from mig.records import record

BEGIN, COMMIT, ARRIVED, ROLLED_BACK = "BEGIN", "COMMIT", "ARRIVED", "ROLLED-BACK"
CAPTURED, FROZEN, UNLOCKED, NAMED, ACCEPTED = "CAPTURED", "FROZEN", "UNLOCKED", "NAMED", "ACCEPTED"
PREPARED, RUNNING, ABORTED = "PREPARED", "RUNNING", "ABORTED"
DAMAGED = "DAMAGED"
"""Is read in the place of what is not as it was written."""
LOST_STATUS = 10
"""With which a helper exits that has resolved a dead agent's move by ending its process."""
_SUM = "sum"


@record(frozen=True)
class Record:
    """One line of a journal: its name and what was noted with it."""

    name: str
    data: dict[str, Any]


class Journal:
    """The records of one side (``source`` or ``destination``) of the move ``mid``."""

    def __init__(self, mid: str, side: str, directory: Path | None = None) -> None:
        if "/" in mid or mid.startswith("."):
            raise ValueError(f"not a move id: {mid!r}")
        self.path = (directory or paths.JOURNAL) / f"{mid}.{side}"

    def write(self, name: str, **data: Any) -> None:
        """Append a record and make it durable; raises ``OSError`` when it could not be."""
        line = wire.dumps([name, data | {_SUM: bytes(4)}])[:-4]
        line += _sum(line)
        record = len(line).to_bytes(4, "little") + line
        fd = os.open(self.path, os.O_WRONLY | os.O_CREAT | os.O_APPEND | os.O_CLOEXEC, 0o600)
        try:
            size = os.fstat(fd).st_size
            try:
                if os.write(fd, record) < len(record):
                    raise OSError(errno.ENOSPC, os.strerror(errno.ENOSPC), str(self.path))
            except OSError:  # nobody could read what comes after a part of it, or tell whose an empty journal is
                os.ftruncate(fd, size) if size else self.forget()
                raise
            os.fsync(fd)
        finally:
            os.close(fd)

    def read(self) -> list[Record]:
        """All records, :data:`DAMAGED` for each that is torn or changed.  Empty when there is no journal."""
        try:
            b = self.path.read_bytes()
        except FileNotFoundError:
            return []
        out, at = [], 0
        while at < len(b):
            n = int.from_bytes(b[at : at + 4], "little")
            out.append(_record(b[at + 4 : at + 4 + n]))
            at += 4 + n
        return out

    def names(self) -> list[str]:
        """The names of all records, oldest first."""
        return [r.name for r in self.read()]

    def conclude(self, name: str) -> None:
        """Note an outcome that holds without its record, too: the move must come to its end where there is no room."""
        with contextlib.suppress(OSError):
            if self.path.exists():
                self.write(name)

    def forget(self) -> None:
        """Remove the file; nothing happens when there is none."""
        self.path.unlink(missing_ok=True)


def _sum(line: bytes) -> bytes:
    return zlib.crc32(line).to_bytes(4, "little")


def _record(line: bytes) -> Record:
    with contextlib.suppress(ValueError, TypeError):
        name, data = wire.loads(line)
        if isinstance(name, str) and isinstance(data, dict) and data.pop(_SUM, None) in (None, _sum(line[:-4])):
            return Record(name, data)
    return Record(DAMAGED, {})


def keeper_lives(prepared: dict[str, Any]) -> bool:
    """Whether the keeper may be there that wrote this PREPARED."""
    return "start" not in prepared or pidfd.still(ProcessId(int(prepared["keeper"]), int(prepared["start"]), str(prepared["boot"])))


def verdict(mid: str, directory: Path | None = None) -> str:
    """What this node, as a destination, says of the move ``mid``: ``running``, ``aborted``, or ``pending`` while a keeper decides.

    A move that this node knows nothing of is ``aborted``: its keeper never came to life, or the node has been rebooted since.  So is one
    whose keeper died before it wrote RUNNING.  One whose journal is damaged stays ``pending``: the copy may have run.
    """
    records = {r.name: r.data for r in Journal(mid, "destination", directory).read()}
    if RUNNING in records:
        return "running"
    if not records or ABORTED in records:
        return "aborted"
    if DAMAGED not in records and PREPARED in records and not keeper_lives(records[PREPARED]):
        return "aborted"  # killed before GO was accepted: its cell was frozen and died with it
    return "pending"


def unfinished(directory: Path | None = None) -> list[str]:
    """Ids of moves whose source began on this node and has no end in its journal."""
    out = []
    for f in sorted((directory or paths.JOURNAL).glob("*.source")):
        mid = f.name.removesuffix(".source")
        if not {ARRIVED, ROLLED_BACK} & set(Journal(mid, "source", directory).names()):
            out.append(mid)
    return out
