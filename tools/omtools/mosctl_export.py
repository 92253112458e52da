"""``mosctl export`` and ``mosctl resume``: keep a job's checkpoint in a directory of its user, and resume it from there on any node.

The directory holds one file, :data:`READY`. A resume renames it to :data:`RESUMED` first, so that two nodes cannot both run the job, and a
job that has changed its files since is not resumed again by accident.
"""

from __future__ import annotations

import contextlib
import os
import socket
import tempfile
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import TYPE_CHECKING, Any

from mig.errors import BadInput, CannotMove, MigError
from mig.kernel.fullio import write_all
from omtools import mosctl_recover
from omtools.client import Client, Lost

if TYPE_CHECKING:
    from mig.messages.control import Exported

READY, RESUMED, UNFINISHED = "checkpoint", "checkpoint.resumed", "checkpoint.new-"
_WAIT_S = 86400.0
_CHUNK = 1 << 20


def export(job: int | str, directory: Path) -> Exported:
    """Stop ``job``, a PID or the name of a checkpoint, and move its checkpoint into ``directory``. Raises :class:`MigError`."""
    with _reported(f"{directory} cannot take a checkpoint", "nothing was done"):
        directory.mkdir(mode=0o700, parents=True, exist_ok=True)
        if (directory / READY).exists():
            raise BadInput(f"{directory} holds a checkpoint already; nothing was done", hint="resume or remove that one first")
    left = "if the job has stopped, its checkpoint is still on this node: see mosctl checkpoints"
    done = _store(directory / READY, left, **({"pid": job} if isinstance(job, int) else {"checkpoint": job}))
    with _reported(f"{directory / RESUMED} cannot be removed", "the new checkpoint is complete"):
        (directory / RESUMED).unlink(missing_ok=True)
    drop(done["checkpoint"])
    return done


def export_running(checkpoint: str, file: Path) -> None:
    """Copy a ``checkpoint`` of a job that runs on to the new ``file``. Raises :class:`MigError`."""
    _store(file, "the job runs on", checkpoint=checkpoint, running=True)


def _store(file: Path, left: str, **request: Any) -> Exported:
    """Create ``file`` atomically from an export ``request``. ``left`` says what becomes of the job after a failure."""
    directory = file.parent
    with contextlib.ExitStack() as stack:
        with _reported(f"{directory} cannot take a checkpoint", "nothing was done"):
            fd, name = tempfile.mkstemp(prefix=UNFINISHED, dir=directory)
        stack.callback(os.close, fd)
        stack.callback(Path(name).unlink, missing_ok=True)

        def store(source: socket.socket) -> None:
            while data := source.recv(_CHUNK):
                write_all(fd, data)

        with _reported(f"the checkpoint could not be written to {directory}", left):
            done = _transfer("export checkpoint", store, **request)
            os.fsync(fd)
            os.link(name, file)  # unlike a rename, it fails if another export was faster
            sync(directory)
    return done


def resume(directory: Path, *, force: bool = False, replica: str = "") -> mosctl_recover.Restarted:
    """Restart the job of ``directory`` as a child of this process. Raises :class:`MigError`, and then leaves the directory as it was.

    ``replica`` is the directory to which its undo log is replicated.
    """
    with contextlib.ExitStack() as undo:
        with _reported(f"the checkpoint in {directory} cannot be read", "nothing was started"):
            if _claim(directory, force=force):
                undo.callback(os.rename, directory / RESUMED, directory / READY)
            with open(directory / RESUMED, "rb", buffering=0) as file:

                def load(to: socket.socket) -> None:
                    with contextlib.suppress(BrokenPipeError, ConnectionResetError):  # omdiscd has refused it, and says why
                        while data := file.read(_CHUNK):
                            to.sendall(data)

                name = _transfer("import checkpoint", load, force=force, replica=replica)["checkpoint"]
        undo.callback(drop, name.partition("/")[0])  # a recovery renumbers the checkpoint
        try:
            job = mosctl_recover.start(name, force=force)
        except MigError as e:
            if "mosctl recover" in e.hint:  # the imported checkpoint that it names is about to be dropped
                e.hint = e.hint.replace("mosctl recover", "mosctl resume").replace(name.partition("/")[0], str(directory))
            raise
        undo.pop_all()
    return job


def drop(checkpoint: str) -> None:
    """Remove this node's checkpoints of a job that no longer runs, if it has any."""
    with contextlib.suppress(BadInput), Client() as client:
        client.call("drop checkpoint", wait=_WAIT_S, checkpoint=checkpoint)


def _claim(directory: Path, *, force: bool) -> bool:
    """Mark the checkpoint as resumed. Return False if it was marked before, which only ``force`` permits."""
    try:
        os.rename(directory / READY, directory / RESUMED)
    except FileNotFoundError:
        if not (directory / RESUMED).exists():
            raise BadInput(f"there is no checkpoint in {directory}", hint="mosctl export writes one") from None
        if force:
            return False
        raise CannotMove(
            f"the checkpoint in {directory} was resumed before; nothing was started",
            reasons=["that run may still be active, or may have changed the job's files"],
            hint=f"if it has ended and the files are as at the checkpoint: mosctl resume --force {directory}; else remove the directory",
        ) from None
    sync(directory)
    return True


def _transfer(op: str, copy: Callable[[socket.socket], None], **args: Any) -> Exported:
    """Send the request ``op`` with one end of a socket pair, while ``copy`` serves the other. An error of ``copy`` takes precedence."""
    ours, theirs = socket.socketpair()

    def serve() -> None:
        with ours:
            copy(ours)

    with theirs, ThreadPoolExecutor(1) as executor:
        copying = executor.submit(serve)
        try:
            with Client() as client:
                done: Exported = client.call(op, wait=_WAIT_S, fd=theirs.fileno(), **args)
        finally:
            theirs.shutdown(socket.SHUT_RDWR)
            copying.result()
    return done


@contextlib.contextmanager
def _reported(what: str, left: str) -> Iterator[None]:
    """Turn an error of a file or of the connection into a :class:`MigError` that says ``what`` failed and what is ``left``."""
    try:
        yield
    except (OSError, Lost) as e:
        raise MigError(f"{what}: {getattr(e, 'strerror', '') or e}", hint=left) from e


def sync(directory: Path) -> None:
    """Sync the entries of ``directory``."""
    fd = os.open(directory, os.O_RDONLY | os.O_DIRECTORY)
    try:
        os.fsync(fd)
    finally:
        os.close(fd)
