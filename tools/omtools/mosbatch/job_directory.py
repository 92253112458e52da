"""The shared directory of a job of ``mosbatch run``, from which another node continues the job after a crash.

::

    lock                 locked while the job runs
    checkpoint[.resumed] the checkpoint of a stopped job (:mod:`omtools.mosctl_export`)
    owner, run-TOKEN/    the replica of the running job's undo log (:mod:`mig.homefs.undo.writer.replica`)
    run-TOKEN/checkpoint-7   its last periodic checkpoint

A run that ends in order removes ``run-TOKEN``. :func:`recover` turns one that is left into the checkpoint of a stopped job.
"""

from __future__ import annotations

import contextlib
import errno
import fcntl
import os
import shutil
import sys
from collections.abc import Iterator
from pathlib import Path

from mig.errors import CannotMove, MigError
from mig.homefs.undo.rollback import from_replica
from mig.homefs.undo.writer.generation import numbers_in
from mig.homefs.undo.writer.replica import COMPLETE, OWNER
from mig.kernel import strictfs
from omtools import mosctl_export, output
from omtools.mosctl_export import READY, RESUMED, UNFINISHED

_LOCK, _RUN, _ENDED, _PERIODIC = "lock", "run-", "ended-", "checkpoint-"
_NAMED = 10
"""The most files that one error names."""


class RunDirectory:
    """The directory ``path`` of one run of the job."""

    def __init__(self, path: Path) -> None:
        self.path = path

    @classmethod
    def create(cls, directory: Path, *, is_resumed: bool) -> RunDirectory:
        """Create the directory of a new run, and let only that run change files."""
        path = directory.resolve() / f"{_RUN}{os.urandom(8).hex()}"
        path.mkdir(mode=0o700)
        if is_resumed:  # it changes no file before its first mark is replicated
            (path / f"{COMPLETE}0").touch()
            mosctl_export.sync(path)
        _set_owner(directory, path.name)
        return cls(path)

    def unexported(self) -> list[int]:
        """Return the numbers of the checkpoints that would be a better point to continue from than what the directory has."""
        marks = from_replica.complete_marks(str(self.path))
        have = [n for n in marks if self._file(n).exists()] + (numbers_in(str(self.path))[:1] if 0 in marks else [])
        return [n for n in marks if n > max(have, default=0)]

    def export(self, job: str, number: int) -> None:
        """Copy the checkpoint ``number`` of the running ``job`` here, and remove the older ones. Raises :class:`MigError`, ``OSError``."""
        mosctl_export.export_running(f"{job}/{number}", self._file(number))
        for prefix in (COMPLETE, _PERIODIC):
            for file in strictfs.glob(self.path, f"{prefix}*"):
                if (n := file.name.removeprefix(prefix)).isdigit() and int(n) < number:
                    file.unlink(missing_ok=True)
            mosctl_export.sync(self.path)
        for older in numbers_in(str(self.path)):
            if older < number:
                shutil.rmtree(self.path / str(older))
        (self.path.parent / RESUMED).unlink(missing_ok=True)

    def remove(self) -> None:
        """Remove the directory, because the run has ended in order or was recovered."""
        with contextlib.suppress(FileNotFoundError):
            self.path.rename(self.path.with_name(_ENDED + self.path.name))
        for ended in strictfs.glob(self.path.parent, f"{_ENDED}{_RUN}*"):
            shutil.rmtree(ended, ignore_errors=True)  # on NFS, files stay until the job's file server has closed them

    @property
    def is_fenced(self) -> bool:
        """Whether another run has taken the job over."""
        with contextlib.suppress(FileNotFoundError):
            return (self.path.parent / OWNER).read_bytes() != self.path.name.encode()
        return False

    def recover(self, *, force: bool) -> str:
        """Roll the files of this interrupted run back, provide its checkpoint for a resume, and return what was done."""
        directory, st = self.path.parent, self.path.lstat()
        refused = f"the last run of the job in {directory} was interrupted, and its files cannot be rolled back; nothing was started"
        if st.st_uid != os.geteuid() or st.st_mode & 0o022:
            raise CannotMove(refused, reasons=[f"{self.path} is another user's, or others may write to it"])
        _set_owner(directory, "")
        from_replica.wait_for_lease(str(self.path))
        marks = from_replica.complete_marks(str(self.path))
        numbers = (file.name.removeprefix(_PERIODIC) for file in strictfs.glob(self.path, f"{_PERIODIC}*"))
        number = max((int(n) for n in numbers if n.isdigit()), default=0)
        last = self._file(number) if number else directory / RESUMED
        doubts = ""
        if number not in marks:
            reasons = ["not all of its changes to files were logged, for example because the disk was full"]
        elif not last.exists() and not (self.path / "0").exists():  # only the job's first run has this mark
            reasons = [f"{last} is missing"]
        else:
            undone = from_replica.roll_back(str(self.path), number)
            reasons, doubts = undone.conflicts, "".join(f"; {doubt}" for doubt in undone.doubts)
        if reasons and not (force and last.exists()):
            more = [f"and {len(reasons) - _NAMED} more"] if len(reasons) > _NAMED else []
            hint = f"to start anew, remove {directory} and the job's results"
            hint += f"; if its files are as at its checkpoint, or do not matter: mosctl resume --force {directory}" if last.exists() else ""
            raise CannotMove(refused, reasons=reasons[:_NAMED] + more, hint=hint)
        os.sync()
        if not last.exists():
            return f"its last run was interrupted before its first checkpoint; its changes to files were undone{doubts}"
        last.rename(directory / READY)
        mosctl_export.sync(directory)
        return f"its last run was interrupted; its files were {'NOT ' if reasons else ''}rolled back to its last checkpoint{doubts}"

    def _file(self, number: int) -> Path:
        return self.path / f"{_PERIODIC}{number}"


def recover(directory: Path, *, force: bool = False) -> None:
    """Recover the job of the locked ``directory`` if its last run was interrupted. Raises :class:`MigError` or ``OSError``.

    ``force``: provide its checkpoint even if its files cannot be rolled back.
    """
    for run in _runs(directory):
        if not (directory / READY).exists():  # else the run was exported, or had not begun
            say(run.recover(force=force))
        run.remove()
        for torn in strictfs.glob(directory, f"{UNFINISHED}*"):
            torn.unlink(missing_ok=True)


def recover_unless_running(directory: Path, *, force: bool) -> None:
    """Call :func:`recover` for any ``directory``, if it is one of ``mosbatch run``. Raises :class:`MigError`, also if the job runs."""
    try:
        if _runs(directory):
            with locked(directory):
                recover(directory, force=force)
    except OSError as e:
        raise MigError(f"the job in {directory} cannot be recovered: {e.filename or directory}: {e.strerror}") from e


def has_job(directory: Path) -> bool:
    """Return whether ``directory`` has a checkpoint, or an interrupted run."""
    return any((directory / name).exists() for name in (READY, RESUMED)) or bool(_runs(directory))


def _runs(directory: Path) -> list[RunDirectory]:
    return [RunDirectory(path) for path in strictfs.glob(directory, f"{_RUN}{'[0-9a-f]' * 16}")]


@contextlib.contextmanager
def locked(directory: Path) -> Iterator[None]:
    """Lock the job's directory. Raises :class:`CannotMove` if another job is using it."""
    with open(directory / _LOCK, "a") as lock:
        try:
            fcntl.flock(lock, fcntl.LOCK_EX | fcntl.LOCK_NB)
        except BlockingIOError:
            raise CannotMove(f"another job is using {directory}; nothing was started", hint="give each job its own directory") from None
        except OSError as e:
            if e.errno not in (errno.ENOLCK, errno.ENOSYS):
                raise
            say(f"{directory} cannot be locked ({e.strerror}): make sure that no other job uses it")
        yield


def say(text: str) -> None:
    """Print a message about the job to standard error."""
    print(f"mosbatch: {output.plain(text)}", file=sys.stderr)


def _set_owner(directory: Path, name: str) -> None:
    with open(directory / OWNER, "w") as owner:
        owner.write(name)
        owner.flush()
        os.fsync(owner.fileno())
    mosctl_export.sync(directory)
