"""What the restarts of a job have found.  A repeated recovery could not find it again, because the first has repaired the files."""

from __future__ import annotations

import dataclasses
from dataclasses import dataclass, field

from mig import wire
from mig.checkpoints.disk import CheckpointDir, Damaged
from mig.checkpoints.files import FINDINGS
from mig.homefs.undo import files
from mig.model import Mapped


@dataclass
class Findings(Mapped):
    """The ``warnings`` for the job's exit, and the temporary paths that a boot has cost the checkpoint of the time ``taken``."""

    warnings: list[str] = field(default_factory=list)
    taken: float = 0.0
    left: list[bytes] = field(default_factory=list)
    vanished: list[bytes] = field(default_factory=list)


def read(kept: CheckpointDir) -> Findings:
    """Return the job's findings.  Raises ``OSError`` and :class:`Damaged`."""
    try:
        return Findings.from_map(wire.unpack((kept.directory / FINDINGS).read_bytes()))
    except FileNotFoundError:
        return Findings()
    except (wire.WireError, TypeError) as e:
        raise Damaged(f"{kept.directory / FINDINGS} is damaged", hint="remove it") from e


def add_warnings(kept: CheckpointDir, warnings: list[str]) -> list[str]:
    """Store ``warnings``, and return all so far.  Raises like :func:`read`."""
    was = read(kept)
    return _update(kept, was, dataclasses.replace(was, warnings=list(dict.fromkeys(was.warnings + warnings)))).warnings


def add_paths(kept: CheckpointDir, taken: float, left: set[bytes], vanished: set[bytes]) -> Findings:
    """Store these paths, and return all for the checkpoint of the time ``taken``.  Raises like :func:`read`."""
    was = read(kept)
    if was.taken == taken:
        left, vanished = left.union(was.left), vanished.union(was.vanished)
    now = Findings(was.warnings, taken, sorted(left), sorted(vanished))
    return _update(kept, was, now) if left or vanished else now


def _update(kept: CheckpointDir, was: Findings, now: Findings) -> Findings:
    if now != was:
        files.write_atomically(kept.directory / FINDINGS, wire.dumps(dataclasses.asdict(now)))
    return now
