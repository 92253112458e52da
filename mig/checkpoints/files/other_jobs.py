"""Decide which temporary files a job leaves to the other jobs that resume after the same boot.

A checkpoint has copies of files that merely lie near the job's own.  Another job may have changed them, and needs them as of its own
checkpoint: it would take any other copy for a stranger's file, and not resume.
"""

from __future__ import annotations

import contextlib
import os
import stat
from collections.abc import Iterator, Sequence
from pathlib import Path

from mig import paths
from mig.checkpoints import disk
from mig.checkpoints.files import ACCESSES, accesses
from mig.checkpoints.files.entry import USED, Entry
from mig.homefs.undo import files
from mig.homefs.undo import records as r
from mig.homefs.undo.rollback.volatile_dirs import is_volatile
from mig.homefs.undo.writer.generation import directory_of, numbers_in
from mig.kernel import pidfd, strictfs


def left_to_others(kept: disk.CheckpointDir, number: int, manifest: Sequence[Entry]) -> set[bytes]:
    """Return the paths in the manifest of the checkpoint ``number`` that its job has not used, and another job has changed.  Blocks."""
    read = {e.path for e in accesses.since(kept.directory / ACCESSES, number).read}
    near = {e.path: e for e in manifest if (e.is_guess or not e.use) and e.path not in read}
    mine, claimed = kept.about(), set[bytes]()
    for other in disk.everything() if near else ():
        with contextlib.suppress(disk.Damaged, r.Damaged, FileNotFoundError):  # it will not resume, or has just done so
            about = other.about()
            resumes = about.every and not about.failed and not about.root and about.boot in (mine.boot, pidfd.boot_id())
            if other.name == kept.name or about.uid != mine.uid or not resumes:
                continue
            for e in (Entry.from_map(m) for last in other.numbers()[-1:] for m in other.state(last).files or ()):
                if e.use & USED and not e.is_guess and (own := near.get(e.path)) and (own.digest, own.target) != (e.digest, e.target):
                    claimed.add(e.path)
            claimed.update(path for path, _ in changes(str(other.undo)))
    return {path for path in near if accesses.is_below(path, claimed)}


def changed_by_others(own: Path, uid: int, candidates: set[bytes]) -> set[bytes]:
    """Return the ``candidates`` that jobs of the user ``uid`` have changed since this boot, except the job with the directory ``own``."""
    changed = set[bytes]()
    for other in disk.everything():
        with contextlib.suppress(disk.Damaged, r.Damaged, FileNotFoundError):  # it has just exited, or pruned its log
            if other.name != own.name and ((about := other.about()).uid, about.boot) == (uid, pidfd.boot_id()):
                changed.update(path for path, _ in changes(str(other.undo)))
    return {path for path in candidates if accesses.is_below(path, changed)}


def note_restored(kept: disk.CheckpointDir, manifest: Sequence[Entry]) -> None:
    """Record for the rest of this boot which of the job's temporary files exist again.  Raises ``OSError``."""
    if there := [e.path for e in manifest if e.ino and is_volatile(e.path) and os.path.lexists(e.path)]:
        (own := _restored_by(kept)).parent.mkdir(mode=0o700, parents=True, exist_ok=True)
        files.write_atomically(own, b"\0".join(there))


def restored(kept: disk.CheckpointDir) -> set[bytes]:
    """Return the paths that the user's recoveries have restored since the boot.  One that is missing again was deleted on purpose."""
    return {path for job in strictfs.glob(_restored_by(kept).parent, "*.paths") for path in job.read_bytes().split(b"\0")}


def _restored_by(kept: disk.CheckpointDir) -> Path:
    about = kept.about()
    return paths.RUN / f"restored-{about.uid}-{pidfd.boot_id()[:8]}" / f"{about.began}.paths"  # a recovery changes the job's name


def changes(undo: str, since: int = 0) -> Iterator[tuple[bytes, bool]]:
    """Yield each path that the undo log ``undo`` has after the mark ``since``, and whether the name was changed rather than the file."""
    for number in (n for n in numbers_in(undo) if n >= since):
        directories: dict[int, bytes] = {}
        for record, _ in r.whole(Path(directory_of(undo, number), "log").read_bytes()):
            if isinstance(record, r.Found) and stat.S_ISDIR(record.mode):
                directories[record.slot] = record.path
            elif isinstance(record, r.Found):
                yield record.path, False
            elif isinstance(record, r.NAMES) and record.directory in directories:  # else the job has created that directory
                yield os.path.join(directories[record.directory], record.name), True
            if isinstance(record, r.Rename) and record.new_directory in directories:
                yield os.path.join(directories[record.new_directory], record.new_name), True
