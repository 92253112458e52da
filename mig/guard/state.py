"""The persistent state of this node as a guard, as a witness, and as the home of guarded jobs.

::

    /var/lib/mig/guards/
        <job>/          a job that is guarded here: laid out as home's checkpoints (:mod:`mig.checkpoints.disk`), and
            files/      home's files that it uses (:mod:`mig.guard.files`)
            claims      :class:`mig.guard.quorum.Claims`
            taken       :class:`Taken`, once it has been taken over
            ended       its exit status, once it has exited here
            yielded     its home has taken it back: ``held`` until the restart there is confirmed, then ``over``
        <job>.word      :class:`mig.guard.quorum.Promise`
        <job>.over      a job of this node that has ended, which its guard does not know yet: :class:`Guarded`

Each file is msgpack.  Every write is synced before the function returns.
"""

from __future__ import annotations

import contextlib
import dataclasses
import os
import re
import shutil
import time
from collections.abc import Iterator
from dataclasses import field
from pathlib import Path
from typing import Any, NamedTuple

from mig import paths, wire
from mig.checkpoints.disk import About, CheckpointDir, Damaged
from mig.errors import BadInput
from mig.guard.quorum import Claims, Promise
from mig.homefs.undo import files
from mig.kernel import strictfs
from mig.model import Mapped, NodeInfo
from mig.records import record

GUARDS = paths.STATE / "guards"
LOCK = "lock"
"""The lock file that is held while a job's checkpoint is written or the job is taken over."""
_NAME = re.compile(r"[0-9]+-[0-9]+-[0-9a-f]{8}")


@record()
class Guarded(Mapped):
    """A job's home, guard and witnesses; stored on both sides and fixed for the job's life.  ``nodes`` has each witness's id, name,
    address and port.
    """

    job: str = ""
    home: int = 0
    guard: int = 0
    nodes: list[list[Any]] = field(default_factory=list)

    @property
    def witnesses(self) -> set[int]:
        """The node ids of the witnesses."""
        return {int(n[0]) for n in self.nodes}

    def node(self, number: int) -> NodeInfo:
        """Return the witness with the id ``number``.  Raises ``StopIteration`` if there is none."""
        return next(NodeInfo(int(i), str(name), str(addr), int(port)) for i, name, addr, port in self.nodes if i == number)

    def others(self, but: int) -> list[NodeInfo]:
        """Return all witnesses except the node ``but``."""
        return [self.node(w) for w in sorted(self.witnesses - {but})]


def of(about: About) -> Guarded | None:
    """Return the job's home, guard and witnesses, or None if it has no guard."""
    return Guarded.from_map(about.guarded) if about.guarded else None


def job(name: str) -> CheckpointDir:
    """Return the checkpoint directory of the guarded job ``name``, which need not exist.  Raises :class:`BadInput`."""
    if not _NAME.fullmatch(name):
        raise BadInput(f"{name!r} is not a job name")
    return CheckpointDir(GUARDS / name)


def jobs() -> Iterator[tuple[CheckpointDir, About]]:
    """Yield the jobs that are guarded here and have a checkpoint or were taken over."""
    with contextlib.suppress(FileNotFoundError):
        for name in sorted(os.listdir(GUARDS)):
            if _NAME.fullmatch(name):
                with contextlib.suppress(Damaged, NotADirectoryError):
                    if (kept := CheckpointDir(GUARDS / name)).numbers() or claims(name).taken:
                        yield kept, kept.about()


def claims(name: str) -> Claims:
    """Read the guard's protocol state for the job ``name``."""
    return Claims(*_read(job(name).directory / "claims", Claims()))


def note_claims(name: str, c: Claims) -> None:
    """Store the guard's protocol state.  Call this before acting on it."""
    _write(job(name).directory / "claims", list(c))


def word(name: str) -> Promise:
    """Read this node's promise as a witness of the job ``name``."""
    return Promise(*_read(job(name).directory.with_suffix(".word"), Promise()))


def tidy(age_s: float) -> None:
    """Remove promises that are no longer in force and are older than ``age_s`` seconds."""
    for f in strictfs.glob(GUARDS, "*.word"):
        with contextlib.suppress(OSError, Damaged):  # it stays
            if time.time() - f.stat().st_mtime > age_s and not word(f.stem).binds:
                f.unlink()


def note_word(name: str, w: Promise) -> None:
    """Store this node's promise as a witness.  Call this before sending it."""
    GUARDS.mkdir(mode=0o700, exist_ok=True)
    _write(job(name).directory.with_suffix(".word"), list(w))


class Taken(NamedTuple):
    """The record of a takeover: the checkpoint from which the job resumed, and the file for its output ("" if a user is attached)."""

    mark: int = -1
    output: str = ""


def note_taken(name: str, t: Taken) -> None:
    """Store the record of a takeover.  Call this before the job resumes."""
    _write(job(name).directory / "taken", list(t))


def is_taken(name: str) -> bool:
    """Return whether the takeover of the job is complete."""
    return strictfs.exists(job(name).directory / "taken")


def taken(name: str) -> Taken:
    """Read the record of the job's takeover."""
    return Taken(*_read(job(name).directory / "taken", Taken()))


def tree(name: str) -> Path:
    """Return the root of the job's files after a takeover."""
    return job(name).directory / "files" / "tree"


HELD, OVER = "held", "over"


def yielded(name: str) -> str:
    """Return the failback state of a job: :data:`HELD`, :data:`OVER`, or "" if its home has not asked for it back."""
    return str(_read(job(name).directory / "yielded", ""))


def note_yielded(name: str, what: str) -> None:
    """Store the failback state of a job.  Call this before telling its home."""
    _write(job(name).directory / "yielded", what)


def of_tree(root: str) -> str:
    """Return the name of the job whose :func:`tree` is ``root``."""
    return Path(root).parents[1].name


def note_end(root: str, status: int) -> None:
    """Store the exit status of the job whose :func:`tree` is ``root``."""
    _write(Path(root).parents[1] / "ended", [status])


def ended(name: str) -> int | None:
    """Return the exit status of a job that has exited here, or None."""
    return next(iter(_read(job(name).directory / "ended", ())), None)


def note_over(g: Guarded) -> None:
    """Record that a job of this node has ended and its guard must be told."""
    GUARDS.mkdir(mode=0o700, parents=True, exist_ok=True)
    _write(job(g.job).directory.with_suffix(".over"), dataclasses.asdict(g))


def over() -> Iterator[Guarded]:
    """Yield the ended jobs whose guards have not been told yet."""
    for f in sorted(strictfs.glob(GUARDS, "*.over")):
        with contextlib.suppress(FileNotFoundError, wire.WireError, TypeError):  # nobody knows whom to tell
            yield Guarded.from_map(wire.unpack(f.read_bytes()))


def clear_over(g: Guarded) -> None:
    """Record that the guard knows that the job has ended."""
    job(g.job).directory.with_suffix(".over").unlink(missing_ok=True)


def forget(name: str) -> None:
    """Remove all state that this node has as the job's guard or witness."""
    d = job(name).directory
    d.with_suffix(".word").unlink(missing_ok=True)
    gone = d.with_suffix(".gone")
    with contextlib.suppress(FileNotFoundError):
        d.rename(gone)
    shutil.rmtree(gone, ignore_errors=True)


def _read(file: Path, missing: Any) -> Any:
    try:
        found = wire.loads(file.read_bytes())
        if not isinstance(found, str if isinstance(missing, str) else list):
            raise ValueError(found)
    except FileNotFoundError:
        return missing
    except (ValueError, TypeError) as e:
        raise Damaged(f"{file} is damaged: this node neither permits that job nor takes it over") from e
    return found


def _write(file: Path, value: Any) -> None:
    files.write_atomically(file, wire.dumps(value))
