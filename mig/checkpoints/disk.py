"""How checkpoints lie on home's disk: a directory for each guest, in it one for each checkpoint, and the log of what it has changed since.

::

    /var/lib/mig/checkpoints/<pid>-<start>-<boot>/
        about           whose they are (:class:`About`)
        in-order        there if this machine was shut down in order
        elsewhere       there if the job's guard has taken it over
        undo/           what home needs to put its files back (``mig.homefs``)
        accesses/, copies/   what else it needs of home's files (:mod:`mig.checkpoints.files`)
        7/              a whole checkpoint: one that is being written has ``.new`` behind its number
            img/        CRIU's images
            memory/     memory that is not among them (:mod:`mig.memory.checkpoint_pages`); missing: they hold all of it
            state       :class:`State`
            sums        size and BLAKE2 of each of these files, but for the pages in memory/, and how many bytes these are

Each file but the images is a msgpack map, whose unknown keys are ignored.
"""

from __future__ import annotations

import contextlib
import dataclasses
import hashlib
import math
import os
import shutil
from collections.abc import Iterable
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

from mig import paths, wire
from mig.errors import BadInput
from mig.homefs.undo import files
from mig.homefs.undo.writer import durable
from mig.homefs.undo.writer.generation import remove_generation
from mig.kernel import pidfd
from mig.memory.checkpoint_pages import THERE, Memory
from mig.memory.checkpoint_pages import Damaged as Damaged
from mig.migration import workdir
from mig.model import Mapped, ProcessFacts, ProcessId
from mig.os_errors import shortage

DIRECTORY = paths.STATE / "checkpoints"
UNFINISHED, _GONE = ".new", ".gone"
KEPT = 2
"""Checkpoints on the disk, unless the user says otherwise: if the last one turns out to be damaged, the one before it is taken."""
ENDED = "ended "
"""With its status behind it: what is known of a job that has ended at its guard (:meth:`Kept.elsewhere`)."""
_IN_ORDER, _MEMORY, _ELSEWHERE = "in-order", "memory", "elsewhere"
_CHUNK = 1 << 20


@dataclass
class About(Mapped):
    """The job that can be started again."""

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
    """As :class:`mig.guard.state.Guarded`, if it has a guard."""
    root: str = ""
    """The tree of its files, where this is not its home, but was its guard."""
    keep: int = 0
    """As ``mosrun --keep``; 0: it was not given."""
    flags: dict[str, Any] = field(default_factory=dict)
    """Where it may run, as fields of :class:`omdiscd.moves.jobs.Job`; empty: it is no job of mosrun, or version 0.1 saved it."""
    strict: bool = False
    """As ``mosrun --strict``."""
    failed: bool = False
    """Whether the job has ended, and not well: it goes on only by hand."""
    placement: dict[str, Any] = field(default_factory=dict)
    """As :class:`mig.agent.cgroups.Placement`; version 0.1 does not note it."""


@dataclass
class State(Mapped):
    """What belongs to the images.  ``rest`` and what follows it: as in :class:`mig.messages.migration.Images`."""

    facts: ProcessFacts
    taken: float
    """Wall time."""
    where: str
    """The node on which it ran."""
    rest: dict[int, bytes] = field(default_factory=dict)
    settings: list[Any] | None = None
    uses: dict[int, str] = field(default_factory=dict)
    lacking: list[Any] | None = None
    """Older versions do not note it, though the images lack memory."""
    clocks: list[int] = field(default_factory=list)
    """The guest's monotonic and boot clocks at ``taken``, in nanoseconds; empty: version 0.1 does not record them."""
    ahead: list[int] = field(default_factory=lambda: [0, 0])
    """By how much they were ahead of home's, in home's boot ``boot``."""
    boot: str = ""
    files: list[Any] | None = None
    """The manifest (:mod:`mig.checkpoints.files`); version 0.1 has none."""
    sockets: list[dict[str, Any]] = field(default_factory=list)
    """As in :class:`mig.messages.migration.Images`; a checkpoint of version 0.1 has no network sockets."""

    @classmethod
    def from_map(cls, m: dict[str, Any]) -> State:
        """As :meth:`Mapped.from_map`."""
        s = super().from_map(m)
        s.facts = s.facts if isinstance(s.facts, ProcessFacts) else ProcessFacts.from_map(s.facts)
        return s


class Kept:
    """The checkpoints of one guest."""

    def __init__(self, directory: Path) -> None:
        self.directory = directory
        self.held: set[int] = set()
        """Checkpoints that the job's guard has, or gets: they stay."""
        self.count = KEPT
        """So many of the last ones stay."""

    @classmethod
    def of(cls, who: ProcessId) -> Kept:
        """Those of this process."""
        return cls(DIRECTORY / f"{who.pid}-{who.start}-{who.boot[:8]}")

    @classmethod
    def named(cls, name: str) -> Kept:
        """Those that people name so, whether there are any or not."""
        return cls(DIRECTORY / name)

    @property
    def name(self) -> str:
        """By which people name them."""
        return self.directory.name

    @property
    def undo(self) -> Path:
        """Where the log of changes to home's files lies."""
        return self.directory / "undo"

    def open(self, about: About) -> None:
        """Make the directory; what an earlier agent of this process left is removed."""
        shutil.rmtree(self.directory, ignore_errors=True)
        self.undo.mkdir(mode=0o700, parents=True)
        os.chmod(self.directory, 0o700)
        _write(self.directory / "about", dataclasses.asdict(about))

    def note(self, about: About) -> None:
        """Whose they are."""
        _write(self.directory / "about", dataclasses.asdict(about))

    def about(self) -> About:
        """Raises :class:`Damaged`."""
        try:
            return About.from_map(_read(self.directory / "about"))
        except TypeError as e:
            raise Damaged(f"{self.directory / 'about'} is damaged: {e}") from e

    def adopt(self, old: Kept, number: int, about: About) -> int:
        """Take over a checkpoint of a process that is gone, for another that goes on from it; returns its new number.

        Home's files are as they were then, on the disk too.
        """
        shutil.rmtree(self.directory, ignore_errors=True)
        (old.directory / _IN_ORDER).unlink(missing_ok=True)
        _write(old.directory / "about", dataclasses.asdict(about))
        old.drop(n for n in old.numbers() if n != number)
        (old.directory / str(number)).rename(old.directory / str(number + 1))
        if (mark := old.undo / str(number)).exists():
            remove_generation(str(old.undo), number + 1)
            mark.rename(old.undo / str(number + 1))
        durable.note(str(old.undo), number + 1)
        old.directory.rename(self.directory)
        return number + 1

    def lost_power(self) -> bool:
        """Whether this machine has ended since, and not in order."""
        return self.about().boot != pidfd.boot_id() and not (self.directory / _IN_ORDER).exists()

    def trusted(self, number: int) -> bool:
        """Whether home's files can be as they were at this checkpoint: all that the guest had changed before is on the disk."""
        return not self.lost_power() or number <= durable.noted(str(self.undo))

    def best(self) -> int:
        """The last one that is trusted, else the last one; there is one."""
        numbers = self.numbers()
        return next((n for n in reversed(numbers) if self.trusted(n)), numbers[-1])

    def last_good(self, latest: float = math.inf) -> tuple[int, list[str]]:
        """The last one up to ``latest`` that is not damaged, 0 if there is none, and what is wrong with those after it.  Blocking.

        Raises ``OSError`` where this node lacks what it needs to find out."""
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
        """Where they lie."""
        return self.directory / str(number) / "img"

    def needed(self, count: int) -> int:
        """The oldest one that may be wanted here: of the last ``count``, or what there is for a power failure; there is one."""
        numbers, last_safe = self.numbers(), durable.noted(str(self.undo))
        return min([numbers[-count:][0], *[n for n in numbers if n <= last_safe][-1:]])

    def leave(self, number: int = 0) -> None:
        """This machine is shut down in order.  Nobody changes files for the guest any more, and all is on the disk.

        ``number``: under which the job's guard hears of it."""
        os.sync()
        (self.directory / _IN_ORDER).write_text(str(number or ""))
        _sync(self.directory)

    def left(self) -> int:
        """The number of :meth:`leave`; 0: there was none."""
        with contextlib.suppress(FileNotFoundError):
            return int((self.directory / _IN_ORDER).read_text() or 0)
        return 0

    @property
    def elsewhere(self) -> str:
        """What is known of a job that its guard has taken over; "": it was not."""
        with contextlib.suppress(FileNotFoundError):
            return (self.directory / _ELSEWHERE).read_text()
        return ""

    def goes_elsewhere(self, what: str) -> None:
        """Its guard has taken it over."""
        fresh = self.directory / f"{_ELSEWHERE}.new"
        fresh.write_text(what)
        fresh.rename(self.directory / _ELSEWHERE)
        _sync(self.directory)

    def comes_back(self) -> None:
        """It goes on here after all."""
        (self.directory / _ELSEWHERE).unlink(missing_ok=True)

    def numbers(self) -> list[int]:
        """Of the whole ones, the oldest first."""
        try:
            return sorted(int(n) for n in os.listdir(self.directory) if n.isdigit())
        except FileNotFoundError:
            return []

    def sizes(self) -> list[tuple[int, float, int]]:
        """Number, wall time and bytes of each whose sums can be read."""
        out = []
        for n in self.numbers():
            d = self.directory / str(n)
            with contextlib.suppress(Damaged, FileNotFoundError, KeyError):
                sums = _read(d / "sums")
                out.append((n, d.stat().st_mtime, sum(int(size) for size, _ in sums["files"].values()) + int(sums.get(_MEMORY, 0))))
        return out

    def facts(self, number: int) -> ProcessFacts:
        """Of the guest, as it was then; raises :class:`Damaged`."""
        return self.state(number).facts

    def state(self, number: int) -> State:
        """What belongs to its images; raises :class:`Damaged`."""
        return State.from_map(_read(self.directory / str(number) / "state"))

    def memory(self, number: int) -> Path:
        """Where its memory lies, if that is not in its images."""
        return self.directory / str(number) / _MEMORY

    def last_memory(self) -> Memory | None:
        """That of the last one, where it is not in its images; None too where it cannot be read."""
        for number in self.numbers()[-1:]:
            with contextlib.suppress(Damaged):
                return Memory.load(self.directory / str(number) / _MEMORY)
        return None

    def memory_for(self, number: int, size: int) -> Memory:
        """A place for ``size`` bytes of memory of a new one: where one that was given up had it, or one that is not needed beside the new.

        Raises :class:`MigError` where the disk has no room for what that lacks.
        """
        d, numbers = self.directory / f"{number}{UNFINISHED}", self.numbers()
        free = [n for n in numbers if n < self.needed(max(1, self.count - 1)) and n not in self.held]
        places = [*self.directory.glob(f"*{UNFINISHED}"), *(self.directory / str(n) for n in free)]
        old = next((p for p in places if (p / _MEMORY / THERE).exists()), None)
        there = sum(f.stat().st_blocks * 512 for f in (old / _MEMORY).iterdir()) if old is not None else 0
        workdir.room_on_disk(self.directory, max(0, size - there))
        if old is not None and old != d:
            shutil.rmtree(d, ignore_errors=True)
            old.rename(d)
        for other in self.directory.glob(f"*{UNFINISHED}"):
            if other != d:
                shutil.rmtree(other, ignore_errors=True)
        self.give_up(number)
        if old is not None:
            with contextlib.suppress(Damaged):
                return Memory.load(d / _MEMORY, new=True)
        shutil.rmtree(d, ignore_errors=True)
        d.mkdir(mode=0o700)
        (d / _MEMORY).mkdir(mode=0o700)
        return Memory(d / _MEMORY, new=True)

    def begin(self, number: int, need: int, *, memory: bool = False) -> Path:
        """Where the images of a new one go; raises :class:`MigError` where the disk has no room for ``need`` bytes.  ``memory``: it has a
        place for memory already."""
        workdir.room_on_disk(self.directory, need)
        d = self.directory / f"{number}{UNFINISHED}"
        if not memory:
            shutil.rmtree(d, ignore_errors=True)
            d.mkdir(mode=0o700)
        (d / "img").mkdir(mode=0o700)
        return d / "img"

    def finish(self, number: int, state: State, memory: int = 0) -> int:
        """Its images are there, and so many bytes of memory: make it a whole one, in one step, once all of it is on the disk; returns its
        bytes.  Blocking."""
        d = self.directory / f"{number}{UNFINISHED}"
        _write(d / "state", dataclasses.asdict(state))
        sums = {str(f.relative_to(d)): _sum(f) for f in _files(d)}
        _write(d / "sums", {"files": sums, _MEMORY: memory})
        for place in [d / "img", *d.glob(_MEMORY), d]:
            _sync(place)
        d.rename(self.directory / str(number))
        _sync(self.directory)
        files.sync(str(self.directory.parent))
        return sum(size for size, _ in sums.values()) + memory

    def give_up(self, number: int) -> None:
        """A new one comes to nothing; the next one may use what there is of its memory."""
        d = self.directory / f"{number}{UNFINISHED}"
        if not (d / _MEMORY / THERE).exists():
            shutil.rmtree(d, ignore_errors=True)
            return
        shutil.rmtree(d / "img", ignore_errors=True)
        for name in ("state", "sums"):
            (d / name).unlink(missing_ok=True)

    def drop(self, numbers: Iterable[int]) -> None:
        """Remove these, whole or not."""
        for n in numbers:
            for name in (str(n), f"{n}{UNFINISHED}"):
                shutil.rmtree(self.directory / name, ignore_errors=True)

    def clear(self) -> None:
        """Remove all checkpoints, whole or not; what home has noted since stays."""
        self.drop(self.numbers())
        for unfinished in self.directory.glob(f"*{UNFINISHED}"):
            shutil.rmtree(unfinished, ignore_errors=True)

    def forget(self) -> None:
        """Remove all of it."""
        gone = self.directory.with_name(f"{self.name}{_GONE}")  # the file server may be about to add something
        with contextlib.suppress(FileNotFoundError):
            self.directory.rename(gone)
        shutil.rmtree(gone, ignore_errors=True)

    def load(self, number: int) -> tuple[Path, State]:
        """The images and their state; raises :class:`Damaged` where a file is not as it was written.  Blocking."""
        d = self.directory / str(number)
        sums = _read(d / "sums").get("files")
        found = {str(f.relative_to(d)) for f in _files(d)} - {"sums"}
        if not isinstance(sums, dict) or found != set(sums):
            raise Damaged(f"checkpoint {number} of {self.name} lacks files, or has others")
        for name, told in sums.items():
            if _sum(d / name) != tuple(told):
                raise Damaged(f"checkpoint {number} of {self.name} is damaged: {name} is not as it was written")
        if (d / _MEMORY).exists():
            memory = Memory.load(d / _MEMORY)
            try:
                memory.check()
            except Damaged as e:
                raise Damaged(f"checkpoint {number} of {self.name} is damaged: {e.message}") from e
            finally:
                memory.close()
        return d / "img", State.from_map(_read(d / "state"))


def find(name: str) -> tuple[Kept, int]:
    """The checkpoint that people name so: ``<pid>-<start>-<boot>/<number>``, or without the number the last one that can
    be used.  Raises :class:`BadInput`."""
    job, _, number = name.partition("/")
    for kept in everything():
        if kept.name == job and (numbers := kept.numbers()) and (not number or number in map(str, numbers)):
            return kept, int(number or kept.best())
    raise BadInput(f"there is no checkpoint {name!r}", hint="mosctl checkpoints shows them")


def everything() -> list[Kept]:
    """Of all guests, those of earlier boots too.  Whatever else lies there is none of them."""
    try:
        with os.scandir(DIRECTORY) as there:
            return [Kept(DIRECTORY / name) for name in sorted(d.name for d in there if d.is_dir()) if not name.endswith(_GONE)]
    except FileNotFoundError:
        return []


def _files(d: Path) -> list[Path]:
    """All but pages of memory, which have fingerprints."""
    return sorted(f for f in d.rglob("*") if f.is_file() and (f.parent.name != _MEMORY or f.name == THERE))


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
    """Size and digest; what was written is on the disk afterwards."""
    digest, size = hashlib.blake2b(digest_size=16), 0
    with open(file, "rb") as f:
        buffer = memoryview(bytearray(_CHUNK))
        while n := f.readinto(buffer):
            digest.update(buffer[:n])
            size += n
    return size, digest.digest()


def _sync(d: Path) -> None:
    """All files of a directory, and their names."""
    for f in [*d.iterdir(), d]:
        if f.is_file() or f == d:
            fd = os.open(f, os.O_RDONLY)
            try:
                os.fsync(fd)
            finally:
                os.close(fd)
