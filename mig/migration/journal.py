"""The journal of a move: a few records on each side, each made durable before what it announces is done.

The journal is in the run-time directory (a tmpfs), so a reboot removes it with the processes; the boot id tells the other side.
Source records: BEGIN, at home CAPTURED, FROZEN, UNLOCKED and NAMED with what an undo needs to know, COMMIT, then ARRIVED or ROLLED-BACK.
Destination records: PREPARED, then RUNNING or ABORTED (the tombstone, after which the copy may never start).
The two sides of a move on one machine (home -> home) have separate files.

A record ends with a CRC-32 of itself, as the last key of its data, which older versions neither write nor check.  Nothing is concluded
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
from mig.kernel import pidfd, strictfs
from mig.model import ProcessId
from mig.records import record

BEGIN, COMMIT, ARRIVED, ROLLED_BACK = "BEGIN", "COMMIT", "ARRIVED", "ROLLED-BACK"
CAPTURED, FROZEN, UNLOCKED, NAMED, ACCEPTED = "CAPTURED", "FROZEN", "UNLOCKED", "NAMED", "ACCEPTED"
PREPARED, RUNNING, ABORTED = "PREPARED", "RUNNING", "ABORTED"
DAMAGED = "DAMAGED"
"""The name under which a torn or corrupted record is read."""
LOST_STATUS = 10
"""Exit status of a helper that resolved a dead agent's move by killing its process."""
_SUM = "sum"


@record(frozen=True)
class Record:
    """One journal record: its name and its data."""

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
            except OSError:  # a partial record would hide later ones, and an empty journal has no owner
                os.ftruncate(fd, size) if size else self.forget()
                raise
            os.fsync(fd)
        finally:
            os.close(fd)

    def read(self) -> list[Record]:
        """Return all records, with :data:`DAMAGED` for each torn or corrupted one. Empty if there is no journal."""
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
        """Return the names of all records, oldest first."""
        return [r.name for r in self.read()]

    def conclude(self, name: str) -> None:
        """Record a final outcome, ignoring write errors: the outcome holds without its record, and a full disk must not block the move."""
        with contextlib.suppress(OSError):
            if strictfs.exists(self.path):
                self.write(name)

    def forget(self) -> None:
        """Delete the journal file if it exists."""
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
    """Return whether the keeper that wrote this PREPARED record may still be alive."""
    return "start" not in prepared or pidfd.still(ProcessId(int(prepared["keeper"]), int(prepared["start"]), str(prepared["boot"])))


def verdict(mid: str, directory: Path | None = None) -> str:
    """Return the outcome of move ``mid`` on this destination node: ``running``, ``aborted``, or ``pending`` while its keeper decides.

    An unknown move is ``aborted``: its keeper never started, or the node has rebooted since. So is a move whose keeper died before
    writing RUNNING. A move with a damaged journal stays ``pending``, because the copy may have run.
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
    """Return the IDs of moves from this node whose journal has no final outcome."""
    out = []
    for f in sorted(strictfs.glob(directory or paths.JOURNAL, "*.source")):
        mid = f.name.removesuffix(".source")
        if not {ARRIVED, ROLLED_BACK} & set(Journal(mid, "source", directory).names()):
            out.append(mid)
    return out
