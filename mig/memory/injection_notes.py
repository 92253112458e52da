"""Notes in which the injector records the harm that it did to a process, so that the move's source learns of it whoever is killed.

A note is a file that is named by the process's PID. While the injector modifies a thread, the note says that the process was killed,
and is locked. The lock ends with the injector, just before the kernel kills the process (PTRACE_O_EXITKILL).
"""

from __future__ import annotations

import asyncio
import contextlib
import fcntl
import os
from collections.abc import Iterable, Iterator
from pathlib import Path

from mig import losses, paths, process_names
from mig.deputy import short_writes
from mig.errors import MoveFailed
from mig.kernel import procfs
from mig.kernel.fullio import write_all

_KILLED = "was killed, because the helper that starts pre-copy died while it had modified that process"
_POLL_S = 0.01


def _path(pid: int) -> Path:
    return paths.RUN / f"injected-{pid}"


@contextlib.contextmanager
def _written(pid: int, text: str) -> Iterator[None]:
    if not paths.RUN.exists():  # there is no node, and so no reader
        yield
        return
    fd = os.open(_path(pid), os.O_WRONLY | os.O_CREAT | os.O_TRUNC | os.O_CLOEXEC, 0o600)
    try:
        fcntl.flock(fd, fcntl.LOCK_EX)
        write_all(fd, text.encode())
        yield
    finally:
        os.close(fd)


@contextlib.contextmanager
def modifying(pid: int) -> Iterator[None]:
    """Wrap the modification of a process, which dies with the caller meanwhile. Raises ``OSError`` before it begins."""
    with _written(pid, f"process {procfs.inner(pid, pid)} {_KILLED}"):
        try:
            yield
        finally:
            _path(pid).unlink(missing_ok=True)


def leave(pid: int, harm: str) -> None:
    """Record other harm to a process, as a sentence for its user."""
    with _written(pid, harm):
        pass


def _take(pids: Iterable[int]) -> list[str]:
    """Return and remove the notes about these processes. A living injector's note is left alone."""
    found = []
    for path in filter(Path.exists, map(_path, pids)):
        with contextlib.suppress(FileNotFoundError, BlockingIOError), open(path) as f:
            fcntl.flock(f, fcntl.LOCK_SH | fcntl.LOCK_NB)
            if os.fstat(f.fileno()).st_nlink and (text := f.read()):
                found.append(text)
                path.unlink()
    return found


def _injectors(pids: Iterable[int]) -> set[int]:
    """Return the PIDs of the injectors that trace a thread of these processes."""
    tracers = set()
    for pid in pids:
        with contextlib.suppress(ProcessLookupError):
            for tid in procfs.threads(pid):
                with contextlib.suppress(ProcessLookupError):
                    tracers.add(procfs.status(pid, tid).tracer)
    return set(filter(_is_injector, tracers - {0}))


def _is_injector(pid: int) -> bool:
    try:
        status = procfs.status(pid)
    except ProcessLookupError:
        return False
    return status.name == process_names.NAMES["mig.memory.inject"] and status.fields["State"][0] != "Z"


class Reader:
    """The notes about the processes ``pids`` from now on."""

    def __init__(self, pids: Iterable[int] = ()) -> None:
        self._pids = list(pids)
        self._notes: list[str] = []
        _take(self._pids)  # about earlier processes with these PIDs

    def killed(self) -> str:
        """Return the note about a process that was killed with the injector, or ""."""
        self._notes += (new := _take(self._pids))
        losses.report(*(note for note in new if not note.endswith(_KILLED)))
        return next((note for note in self._notes if note.endswith(_KILLED)), "")

    @contextlib.contextmanager
    def checked(self) -> Iterator[None]:
        """Wrap the pre-copy, and raise :class:`MoveFailed` afterwards if there is a note."""
        try:
            yield
        except BaseException as e:
            if injectors := _injectors(self._pids):  # one outlives the pre-copy while it completes a write
                short_writes.in_background(self._read_after(injectors))
            if not (isinstance(e, Exception) and self.killed()):
                raise
        finally:
            self.killed()
        if self._notes:
            raise MoveFailed(self._notes[0], reasons=self._notes[1:], hint="check the program's results before you rely on them")

    async def _read_after(self, injectors: set[int]) -> None:
        while any(map(_is_injector, injectors)):
            await asyncio.sleep(_POLL_S)
        self.killed()
