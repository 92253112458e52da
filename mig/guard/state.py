"""What this node has on its disk of jobs that it guards, or of whose guards it is a witness.

::

    /var/lib/mig/guards/
        <job>/          a job that is guarded here: laid out as home's checkpoints (:mod:`mig.checkpoints.disk`), and
            files/      home's files that it uses (:mod:`mig.guard.files`)
            claims      :class:`mig.guard.quorum.Claims`
            taken       :class:`Taken`, once it has been taken over
            ended       its status, once it has ended here
            yielded     its home has it again: ``held``, until it is known whether it could be started there, or ``over``
        <job>.word      :class:`mig.guard.quorum.Word`
        <job>.over      a job of this node that has ended, which its guard does not know yet: :class:`Guarded`

Each file is msgpack.  What is written is on the disk before the function returns.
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
from mig.checkpoints.disk import About, Damaged, Kept
from mig.errors import BadInput
from mig.guard.quorum import Claims, Word
from mig.homefs.undo import files
from mig.model import Mapped, NodeInfo
from mig.records import record

GUARDS = paths.STATE / "guards"
LOCK = "lock"
"""Held by who writes a job's checkpoint, or takes it over."""
_NAME = re.compile(r"[0-9]+-[0-9]+-[0-9a-f]{8}")


@record()
class Guarded(Mapped):
    """Who guards a job, written down at both sides and the same for its life.  ``nodes``: the witnesses, each with id, name, address and
    port."""

    job: str = ""
    home: int = 0
    guard: int = 0
    nodes: list[list[Any]] = field(default_factory=list)

    @property
    def witnesses(self) -> set[int]:
        """Their ids."""
        return {int(n[0]) for n in self.nodes}

    def node(self, number: int) -> NodeInfo:
        """One of them; raises ``StopIteration``."""
        return next(NodeInfo(int(i), str(name), str(addr), int(port)) for i, name, addr, port in self.nodes if i == number)

    def others(self, but: int) -> list[NodeInfo]:
        """All but that one."""
        return [self.node(w) for w in sorted(self.witnesses - {but})]


def of(about: About) -> Guarded | None:
    """Who guards this job."""
    return Guarded.from_map(about.guarded) if about.guarded else None


def job(name: str) -> Kept:
    """Where a job lies that is guarded here, or would.  Raises :class:`BadInput`."""
    if not _NAME.fullmatch(name):
        raise BadInput(f"{name!r} is no job")
    return Kept(GUARDS / name)


def jobs() -> Iterator[tuple[Kept, About]]:
    """Those that are guarded here, and have a checkpoint."""
    with contextlib.suppress(FileNotFoundError):
        for name in sorted(os.listdir(GUARDS)):
            if _NAME.fullmatch(name):
                with contextlib.suppress(Damaged, NotADirectoryError):
                    if (kept := Kept(GUARDS / name)).numbers() or claims(name).taken:
                        yield kept, kept.about()


def claims(name: str) -> Claims:
    """The guard's."""
    return Claims(*_read(job(name).directory / "claims", Claims()))


def note_claims(name: str, c: Claims) -> None:
    """Before anybody acts on it."""
    _write(job(name).directory / "claims", list(c))


def word(name: str) -> Word:
    """This node's, as a witness."""
    return Word(*_read(job(name).directory.with_suffix(".word"), Word()))


def tidy(age_s: float) -> None:
    """Forget words that bind no more, and are so old that nobody asks for them."""
    for f in GUARDS.glob("*.word"):
        with contextlib.suppress(OSError, Damaged):  # it stays
            if time.time() - f.stat().st_mtime > age_s and not word(f.stem).binds:
                f.unlink()


def note_word(name: str, w: Word) -> None:
    """Before it is given."""
    GUARDS.mkdir(mode=0o700, exist_ok=True)
    _write(job(name).directory.with_suffix(".word"), list(w))


class Taken(NamedTuple):
    """The checkpoint from which a job went on here, and where it says what had gone to pipes and terminal; "": to somebody who is there."""

    mark: int = -1
    output: str = ""


def note_taken(name: str, t: Taken) -> None:
    """Before it goes on."""
    _write(job(name).directory / "taken", list(t))


def is_taken(name: str) -> bool:
    """Whether taking it over is done."""
    return (job(name).directory / "taken").exists()


def taken(name: str) -> Taken:
    """Of a job that was taken over."""
    return Taken(*_read(job(name).directory / "taken", Taken()))


def tree(name: str) -> Path:
    """Where a job that was taken over has its files."""
    return job(name).directory / "files" / "tree"


HELD, OVER = "held", "over"


def yielded(name: str) -> str:
    """What has become of a job that its home wants back: :data:`HELD`, :data:`OVER`, or "" for one that is this node's."""
    return str(_read(job(name).directory / "yielded", ""))


def note_yielded(name: str, what: str) -> None:
    """Before home hears of it."""
    _write(job(name).directory / "yielded", what)


def of_tree(root: str) -> str:
    """The job that was taken over here and has its files there."""
    return Path(root).parents[1].name


def note_end(root: str, status: int) -> None:
    """A job has ended that has its files there."""
    _write(Path(root).parents[1] / "ended", [status])


def ended(name: str) -> int | None:
    """With which status."""
    return next(iter(_read(job(name).directory / "ended", ())), None)


def note_over(g: Guarded) -> None:
    """A job of this node has ended: its guard has to be told."""
    GUARDS.mkdir(mode=0o700, parents=True, exist_ok=True)
    _write(job(g.job).directory.with_suffix(".over"), dataclasses.asdict(g))


def over() -> Iterator[Guarded]:
    """Those of whom it has to be told."""
    for f in sorted(GUARDS.glob("*.over")):
        with contextlib.suppress(FileNotFoundError, wire.WireError, TypeError):  # nobody knows whom to tell
            yield Guarded.from_map(wire.unpack(f.read_bytes()))


def told(g: Guarded) -> None:
    """It has heard."""
    job(g.job).directory.with_suffix(".over").unlink(missing_ok=True)


def forget(name: str) -> None:
    """Neither guard nor witness of it any more."""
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
    fresh = file.with_name(f"{file.name}.new")
    with open(fresh, "wb") as f:
        f.write(wire.dumps(value))
        f.flush()
        os.fsync(f.fileno())
    fresh.rename(file)
    files.sync(str(file.parent))
