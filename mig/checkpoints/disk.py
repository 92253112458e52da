"""The layout of checkpoints on home's disk: one directory per guest, with a subdirectory per checkpoint and the undo log.

::

    /var/lib/mig/checkpoints/<pid>-<start>-<boot>/
        about           the job's description (:class:`About`)
        in-order        present after a clean shutdown of this machine
        elsewhere       present if the job's guard has taken it over
        restarting      present from omdiscd's decision to recover the job until that has succeeded or is refused
        undo/           the undo log (:mod:`mig.homefs.undo`)
        accesses/, copies/   the job's inputs and temporary files (:mod:`mig.checkpoints.files`)
        start/          the job's images from its start, until its first checkpoint (:mod:`mig.agent.recovery.job_start`)
        7/              a complete checkpoint; while it is being written, its name ends in ``.new``
            img/        CRIU's images
            memory/     memory that is not among them (:mod:`mig.memory.checkpoint_pages`); missing: they hold all of it
            state       :class:`State`
            sums        size and BLAKE2 of each of these files except the pages in memory/, and the total size of those

Each file but the images is a msgpack map, whose unknown keys are ignored.
"""

from __future__ import annotations

import contextlib
import dataclasses
import fcntl
import hashlib
import math
import os
import shutil
from collections.abc import Iterable, Iterator
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

from mig import paths, wire
from mig.errors import BadInput
from mig.homefs.undo import files
from mig.homefs.undo.writer import durable
from mig.homefs.undo.writer.generation import Generation, remove_generation
from mig.kernel import pidfd, strictfs
from mig.memory.checkpoint_pages import THERE, Memory
from mig.memory.checkpoint_pages import Damaged as Damaged
from mig.migration import workdir
from mig.model import Mapped, ProcessFacts, ProcessId
from mig.os_errors import shortage

DIRECTORY = paths.STATE / "checkpoints"
UNFINISHED, _GONE = ".new", ".gone"
KEPT = 2
"""Default number of checkpoints to retain, so that the previous one can be used if the last is damaged."""
ENDED = "ended "
"""Prefix of :attr:`CheckpointDir.elsewhere` for a job that has exited at its guard; the exit status follows."""
_IN_ORDER, _MEMORY, _ELSEWHERE, _RESTARTING = "in-order", "memory", "elsewhere", "restarting"
_CHUNK = 1 << 20


@dataclass
class About(Mapped):
    """The stored description of a checkpointed job: its identity, user, command and options."""

    pid: int
    start: int
    boot: str
    comm: str
    uid: int
    gid: int
    groups: list[int] = field(default_factory=list)
    command: list[str] = field(default_factory=list)
    directory: str = ""
    began: float = 0.0
    """Wall time at which the process was started."""
    every: float = 0.0
    """Seconds from one checkpoint to the next; 0: only by hand."""
    guarded: dict[str, Any] = field(default_factory=dict)
    """The job's :class:`mig.guard.state.Guarded` record as a map; empty if it has no guard."""
    root: str = ""
    """The root of the job's replica tree if this node has taken it over as its guard; else empty."""
    keep: int = 0
    """The value of ``mosrun --keep``, or 0 if it was not given."""
    flags: dict[str, Any] = field(default_factory=dict)
    """Where the job may run, as fields of :class:`omdiscd.moves.jobs.Job`.  Empty if mosrun did not start it, or version 0.1 saved it."""
    strict: bool = False
    """Whether ``mosrun --strict`` was given."""
    failed: bool = False
    """Whether the job has exited unsuccessfully; it then restarts only on request."""
    placement: dict[str, Any] = field(default_factory=dict)
    """The job's cgroups, as :class:`mig.agent.cgroups.Placement`; version 0.1 does not record them."""
    agent: list[int] = field(default_factory=list)
    """The PID and start time of the job's home agent, which outlives the root while other processes of the job run; may be unknown."""


@dataclass
class State(Mapped):
    """The metadata of one checkpoint.  ``rest`` and the fields after it are as in :class:`mig.messages.migration.Images`."""

    facts: ProcessFacts
    taken: float
    """Wall time of the checkpoint."""
    where: str
    """The node on which the guest was running."""
    rest: dict[int, bytes] = field(default_factory=dict)
    settings: list[Any] | None = None
    uses: dict[int, str] = field(default_factory=dict)
    lacking: list[Any] | None = None
    """The memory ranges that are not in the images.  Older versions do not record them, although their images lack memory too."""
    clocks: list[int] = field(default_factory=list)
    """The guest's monotonic and boot clocks at ``taken``, in nanoseconds; empty: version 0.1 does not record them."""
    ahead: list[int] = field(default_factory=lambda: [0, 0])
    """The offsets of those clocks from home's, during home's boot ``boot``."""
    boot: str = ""
    files: list[Any] | None = None
    """The manifest (:mod:`mig.checkpoints.files`); version 0.1 has none."""
    sockets: list[dict[str, Any]] = field(default_factory=list)
    """The guest's network sockets, as in :class:`mig.messages.migration.Images`.  A checkpoint of version 0.1 has none."""
    warnings: list[str] = field(default_factory=list)
    """The warnings that the job is to get at its exit, for what happened before the checkpoint."""
    unreliable: bool = False
    """Whether they turn its exit status 0 into 74."""
    pid_ranges: list[list[int]] = field(default_factory=list)
    """The first and last PID of the ranges that the job's children have used, oldest first.  Older versions do not record them."""

    @classmethod
    def from_map(cls, m: dict[str, Any]) -> State:
        """Decode a stored state, including its nested process facts."""
        s = super().from_map(m)
        s.facts = s.facts if isinstance(s.facts, ProcessFacts) else ProcessFacts.from_map(s.facts)
        return s


class CheckpointDir:
    """The directory with the checkpoints of one guest."""

    def __init__(self, directory: Path) -> None:
        self.directory = directory
        self.held: set[int] = set()
        """Checkpoints that must not be removed, because the job's guard has them or is receiving them."""
        self.count = KEPT
        """The number of most recent checkpoints to retain."""

    @classmethod
    def of(cls, who: ProcessId) -> CheckpointDir:
        """Return the checkpoint directory of the process ``who``."""
        return cls(DIRECTORY / f"{who.pid}-{who.start}-{who.boot[:8]}")

    @classmethod
    def named(cls, name: str) -> CheckpointDir:
        """Return the checkpoint directory of the job ``name``, which need not exist."""
        return cls(DIRECTORY / name)

    @property
    def name(self) -> str:
        """The job's name as users see it: ``<pid>-<start>-<boot>``."""
        return self.directory.name

    @property
    def undo(self) -> Path:
        """The directory of the undo log."""
        return self.directory / "undo"

    @property
    def start(self) -> Path:
        """The directory of the images from the job's start."""
        return self.directory / "start"

    def open(self, about: About) -> None:
        """Make the directory; what an earlier agent of this process left is removed."""
        shutil.rmtree(self.directory, ignore_errors=True)
        self.undo.mkdir(mode=0o700, parents=True)
        os.chmod(self.directory, 0o700)
        _write(self.directory / "about", dataclasses.asdict(about))

    def note(self, about: About) -> None:
        """Store the job's description."""
        _write(self.directory / "about", dataclasses.asdict(about))

    def about(self) -> About:
        """Read the job's description.  Raises :class:`Damaged`."""
        try:
            return About.from_map(_read(self.directory / "about"))
        except TypeError as e:
            raise Damaged(f"{self.directory / 'about'} is damaged: {e}") from e

    def adopt(self, old: CheckpointDir, number: int, about: About) -> int:
        """Take over the checkpoint ``number`` from the dead process ``old`` for its successor, and return its new number.

        Home's files must already be rolled back to that checkpoint, and synced.  After each step the job can be recovered again.
        """
        shutil.rmtree(self.directory, ignore_errors=True)
        old.drop(n for n in old.numbers() if n != number)  # first: the later ones have no marks, and must never become trusted
        files.sync(str(old.directory))
        Generation(str(old.undo), number + 1).close()
        durable.note(str(old.undo), number + 1)
        old.note(about)
        (old.directory / _IN_ORDER).unlink(missing_ok=True)
        (old.directory / str(number)).rename(old.directory / str(number + 1))
        files.sync(str(old.directory))
        remove_generation(str(old.undo), number)
        old.directory.rename(self.directory)
        return number + 1

    @contextlib.contextmanager
    def recovery_lock(self) -> Iterator[None]:
        """Exclude other recoveries of the job, also after :meth:`adopt`. Raises ``BlockingIOError`` if one is in progress."""
        fd = os.open(self.directory, os.O_RDONLY | os.O_CLOEXEC)
        try:
            fcntl.flock(fd, fcntl.LOCK_EX | fcntl.LOCK_NB)
            yield
        finally:
            fcntl.flock(fd, fcntl.LOCK_UN)  # a forked helper may share the descriptor
            os.close(fd)

    @property
    def is_restart_pending(self) -> bool:
        """Whether omdiscd has begun a recovery that has neither succeeded nor been refused."""
        return strictfs.exists(self.directory / _RESTARTING)

    def record_restart(self) -> None:
        (self.directory / _RESTARTING).touch()

    def clear_restart(self) -> None:
        (self.directory / _RESTARTING).unlink(missing_ok=True)

    def lost_power(self) -> bool:
        """Return whether this machine has rebooted without a clean shutdown since the job ran."""
        return self.about().boot != pidfd.boot_id() and not strictfs.exists(self.directory / _IN_ORDER)

    def trusted(self, number: int) -> bool:
        """Return whether home's files can be rolled back to this checkpoint: no power failure has lost changes from before it."""
        return not self.lost_power() or number <= durable.noted(str(self.undo))

    def best(self) -> int:
        """Return the last trusted checkpoint, or else the last one.  There must be at least one."""
        numbers = self.numbers()
        return next((n for n in reversed(numbers) if self.trusted(n)), numbers[-1])

    def last_good(self, latest: float = math.inf) -> tuple[int, list[str]]:
        """Return the last undamaged checkpoint up to ``latest`` (0 if none), and what is wrong with the later ones.  Blocks.

        Raises ``OSError`` if this node lacks the resources to check.
        """
        why: list[str] = []
        for number in reversed([n for n in self.numbers() if n <= latest]):
            try:
                self.load(number)
                return number, why
            except (Damaged, OSError, TypeError) as e:
                if short := shortage(e):
                    raise short from None
                why.append(str(e))
        return 0, why

    def images(self, number: int) -> Path:
        """Return the directory with CRIU's images of the checkpoint ``number``; 0 is the job's start."""
        return self.directory / str(number) / "img" if number else self.start

    def needed(self, count: int) -> int:
        """Return the oldest checkpoint to retain: the last ``count`` and the last durable one are needed.  0 if there is none."""
        numbers, last_safe = self.numbers(), durable.noted(str(self.undo))
        return min([*numbers[-count:], *[n for n in numbers if n <= last_safe][-1:]], default=0)

    def record_shutdown(self, number: int = 0) -> None:
        """Sync the disks and record a clean shutdown.  Nothing may change the guest's files afterwards.

        ``number`` identifies this shutdown to the job's guard.
        """
        os.sync()
        (self.directory / _IN_ORDER).write_text(str(number or ""))
        _sync(self.directory)

    def shutdown_number(self) -> int:
        """Return the number that :meth:`record_shutdown` recorded, or 0."""
        with contextlib.suppress(FileNotFoundError):
            return int((self.directory / _IN_ORDER).read_text() or 0)
        return 0

    @property
    def elsewhere(self) -> str:
        """The last known state of a job that its guard has taken over; "" if there was no takeover."""
        with contextlib.suppress(FileNotFoundError):
            return (self.directory / _ELSEWHERE).read_text()
        return ""

    def record_takeover(self, what: str) -> None:
        """Record that the guard has taken the job over, with ``what`` as its state."""
        files.write_atomically(self.directory / _ELSEWHERE, what.encode())

    def clear_takeover(self) -> None:
        """Remove the record of a takeover, because the job continues here."""
        (self.directory / _ELSEWHERE).unlink(missing_ok=True)

    def numbers(self) -> list[int]:
        """Return the numbers of the complete checkpoints, oldest first."""
        try:
            return sorted(int(n) for n in os.listdir(self.directory) if n.isdigit())
        except FileNotFoundError:
            return []

    def sizes(self) -> list[tuple[int, float, int]]:
        """Return the number, wall time and size in bytes of each checkpoint whose checksums are readable."""
        out = []
        for n in self.numbers():
            d = self.directory / str(n)
            with contextlib.suppress(Damaged, FileNotFoundError, KeyError):
                sums = _read(d / "sums")
                out.append((n, d.stat().st_mtime, sum(int(size) for size, _ in sums["files"].values()) + int(sums.get(_MEMORY, 0))))
        return out

    def facts(self, number: int) -> ProcessFacts:
        """Return the guest's process facts at the checkpoint ``number``.  Raises :class:`Damaged`."""
        return self.state(number).facts

    def state(self, number: int) -> State:
        """Return the metadata of the checkpoint ``number``.  Raises :class:`Damaged`."""
        return State.from_map(_read(self.directory / str(number) / "state"))

    def memory(self, number: int) -> Path:
        """Return the directory for the memory of the checkpoint ``number`` that is not in its images."""
        return self.directory / str(number) / _MEMORY

    def last_memory(self) -> Memory | None:
        """Open the memory of the last checkpoint; None if it is all in the images, or unreadable."""
        for number in self.numbers()[-1:]:
            with contextlib.suppress(Damaged):
                return Memory.load(self.directory / str(number) / _MEMORY)
        return None

    def memory_for(self, number: int, size: int) -> Memory:
        """Return a store for ``size`` bytes of memory of the new checkpoint ``number``, reusing that of an aborted or obsolete one.

        Raises :class:`MigError` if the disk lacks the additional space.
        """
        d, numbers = self.directory / f"{number}{UNFINISHED}", self.numbers()
        free = [n for n in numbers if n < self.needed(max(1, self.count - 1)) and n not in self.held]
        places = [*strictfs.glob(self.directory, f"*{UNFINISHED}"), *(self.directory / str(n) for n in free)]
        old = next((p for p in places if strictfs.exists(p / _MEMORY / THERE)), None)
        there = sum(f.stat().st_blocks * 512 for f in (old / _MEMORY).iterdir()) if old is not None else 0
        workdir.room_on_disk(self.directory, max(0, size - there))
        if old is not None and old != d:
            shutil.rmtree(d, ignore_errors=True)
            old.rename(d)
        for other in strictfs.glob(self.directory, f"*{UNFINISHED}"):
            if other != d:
                shutil.rmtree(other, ignore_errors=True)
        self.abort(number)
        if old is not None:
            with contextlib.suppress(Damaged):
                return Memory.load(d / _MEMORY, new=True)
        shutil.rmtree(d, ignore_errors=True)
        d.mkdir(mode=0o700)
        (d / _MEMORY).mkdir(mode=0o700)
        return Memory(d / _MEMORY, new=True)

    def begin(self, number: int, need: int, *, memory: bool = False) -> Path:
        """Create and return the images directory of a new checkpoint.  Raises :class:`MigError` unless ``need`` bytes are free.

        ``memory``: :meth:`memory_for` has already created the checkpoint's directory.
        """
        workdir.room_on_disk(self.directory, need)
        d = self.directory / f"{number}{UNFINISHED}"
        if not memory:
            shutil.rmtree(d, ignore_errors=True)
            d.mkdir(mode=0o700)
        (d / "img").mkdir(mode=0o700)
        return d / "img"

    def finish(self, number: int, state: State, memory: int = 0) -> int:
        """Sync a new checkpoint that has its images and ``memory`` bytes of memory, commit it atomically, and return its size.  Blocks."""
        d = self.directory / f"{number}{UNFINISHED}"
        _write(d / "state", dataclasses.asdict(state))
        sums = {str(f.relative_to(d)): _sum(f) for f in _files(d)}
        _write(d / "sums", {"files": sums, _MEMORY: memory})
        for place in [d / "img", *strictfs.glob(d, _MEMORY), d]:
            _sync(place)
        d.rename(self.directory / str(number))
        _sync(self.directory)
        files.sync(str(self.directory.parent))
        return sum(size for size, _ in sums.values()) + memory

    def amend(self, number: int, state: State) -> None:
        """Replace the state of a checkpoint that nobody uses yet, and accept the changes to its images.  Blocks."""
        d = self.directory / str(number)
        memory, st = int(_read(d / "sums").get(_MEMORY, 0)), d.stat()
        (d / "sums").unlink()
        d.rename(self.directory / f"{number}{UNFINISHED}")
        self.finish(number, state, memory)
        os.utime(d, ns=(st.st_atime_ns, st.st_mtime_ns))

    def abort(self, number: int) -> None:
        """Abort the unfinished checkpoint ``number``, keeping its memory for the next one to reuse."""
        d = self.directory / f"{number}{UNFINISHED}"
        if not strictfs.exists(d / _MEMORY / THERE):
            shutil.rmtree(d, ignore_errors=True)
            return
        shutil.rmtree(d / "img", ignore_errors=True)
        for name in ("state", "sums"):
            (d / name).unlink(missing_ok=True)

    def drop(self, numbers: Iterable[int]) -> None:
        """Remove these checkpoints, complete or not."""
        for n in numbers:
            for name in (str(n), f"{n}{UNFINISHED}"):
                shutil.rmtree(self.directory / name, ignore_errors=True)

    def clear(self) -> None:
        """Remove all checkpoints, complete or not, but keep the undo log."""
        self.drop(self.numbers())
        for unfinished in strictfs.glob(self.directory, f"*{UNFINISHED}"):
            shutil.rmtree(unfinished, ignore_errors=True)

    def forget(self) -> None:
        """Remove the guest's whole directory."""
        gone = self.directory.with_name(f"{self.name}{_GONE}")  # the file server may be about to add something
        with contextlib.suppress(FileNotFoundError):
            self.directory.rename(gone)
        shutil.rmtree(gone, ignore_errors=True)

    def load(self, number: int) -> tuple[Path, State]:
        """Verify a checkpoint's checksums, and return its images directory and metadata.  Raises :class:`Damaged`.  Blocks."""
        d = self.directory / str(number)
        sums = _read(d / "sums").get("files")
        found = {str(f.relative_to(d)) for f in _files(d)} - {"sums"}
        if not isinstance(sums, dict) or found != set(sums):
            raise Damaged(f"checkpoint {number} of {self.name} has missing or unexpected files")
        for name, told in sums.items():
            if _sum(d / name) != tuple(told):
                raise Damaged(f"checkpoint {number} of {self.name} is damaged: {name} does not match its checksum")
        if strictfs.exists(d / _MEMORY):
            memory = Memory.load(d / _MEMORY)
            try:
                memory.check()
            except Damaged as e:
                raise Damaged(f"checkpoint {number} of {self.name} is damaged: {e.message}") from e
            finally:
                memory.close()
        return d / "img", State.from_map(_read(d / "state"))


def find(name: str) -> tuple[CheckpointDir, int]:
    """Resolve a checkpoint name ``<pid>-<start>-<boot>/<number>``; without a number, to the last usable one.  Raises :class:`BadInput`."""
    job, _, number = name.partition("/")
    for kept in everything():
        if kept.name == job and (numbers := kept.numbers()) and (not number or number in map(str, numbers)):
            return kept, int(number or kept.best())
    raise BadInput(f"there is no checkpoint {name!r}", hint="mosctl checkpoints shows them")


def everything() -> list[CheckpointDir]:
    """Return the checkpoint directories of all guests, including those of earlier boots."""
    try:
        with os.scandir(DIRECTORY) as there:
            return [CheckpointDir(DIRECTORY / name) for name in sorted(d.name for d in there if d.is_dir()) if not name.endswith(_GONE)]
    except FileNotFoundError:
        return []


def _files(d: Path) -> list[Path]:
    """Return the files of a checkpoint that have checksums: all except memory pages, which have fingerprints."""
    return sorted(f for f in strictfs.files_below(d) if f.parent.name != _MEMORY or f.name == THERE)


def _write(file: Path, m: dict[str, Any]) -> None:
    fresh = file.with_suffix(".new")
    with open(fresh, "wb") as f:
        f.write(wire.dumps(m))
        f.flush()
        os.fsync(f.fileno())
    fresh.rename(file)


def _read(file: Path) -> dict[str, Any]:
    try:
        return wire.unpack(file.read_bytes())
    except (OSError, wire.WireError) as e:
        raise Damaged(f"{file} cannot be read: {e}") from e


def _sum(file: Path) -> tuple[int, bytes]:
    """Return a file's size and BLAKE2 digest."""
    digest, size = hashlib.blake2b(digest_size=16), 0
    with open(file, "rb") as f:
        buffer = memoryview(bytearray(_CHUNK))
        while n := f.readinto(buffer):
            digest.update(buffer[:n])
            size += n
    return size, digest.digest()


def _sync(d: Path) -> None:
    """Sync the directory ``d`` and the files in it."""
    for f in [*d.iterdir(), d]:
        if strictfs.is_file(f) or f == d:
            fd = os.open(f, os.O_RDONLY)
            try:
                os.fsync(fd)
            finally:
                os.close(fd)
