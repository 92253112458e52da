"""A snapshot view of home's files as of a checkpoint mark, computed from the undo log while the guest keeps changing them.

Every change of the guest is logged before it happens.  A reader that reads a file first and the log afterwards can therefore undo the
changes in its buffer.  Changes by other processes at home are not logged, and stay visible.
"""

from __future__ import annotations

import bisect
import os
import time
from collections.abc import Iterator
from typing import NamedTuple

from mig.errors import MigError
from mig.homefs.undo import records as r
from mig.homefs.undo.records import Key
from mig.homefs.undo.rollback.dir_paths import Directory
from mig.homefs.undo.rollback.history import NOTHING, History, path_of
from mig.homefs.undo.writer.generation import CHUNK, directory_of, kept_as, numbers_in, read_seen
from mig.kernel.fullio import pread_all

_AT_ONCE = 16 << 20
"""Bytes of the log that are read at a time; no record is longer."""
_SOON = 30.0
"""Seconds to wait for a logged creation to finish, which may have to wait for the disk."""
_NOBODY = r.Seen(0, 0, 0)


class Piece(NamedTuple):
    """Old contents of a file: ``size`` bytes from ``offset`` on, which are at ``position`` of descriptor ``fd``; -1: a hole."""

    offset: int
    size: int
    fd: int
    position: int


class _Old:
    """The old contents that one generation has saved of one file.  Pieces never overlap."""

    def __init__(self) -> None:
        self.pieces: list[Piece] = []
        """The pieces with data, sorted by offset.  None is longer than ``CHUNK``."""
        self.holes: list[Piece] = []

    def add(self, piece: Piece) -> None:
        if piece.fd < 0:
            self.holes.append(piece)
        else:
            bisect.insort(self.pieces, piece)

    def within(self, start: int, end: int) -> Iterator[Piece]:
        """Yield the pieces that may overlap the range from ``start`` to ``end``."""
        at = bisect.bisect_left(self.pieces, (start - CHUNK,))
        while at < len(self.pieces) and self.pieces[at].offset < end:
            yield self.pieces[at]
            at += 1
        yield from self.holes


_NOTHING_OLD = _Old()


class _Generation:
    """An incremental reader of one generation's log."""

    def __init__(self, directory: str, number: int) -> None:
        self.number, self._path = number, directory_of(directory, number)
        self._log, self._data = (os.open(f"{self._path}/{name}", os.O_RDONLY | os.O_CLOEXEC) for name in ("log", "data"))
        self.begun = pread_all(self._log, r.BEGINNING.size, 0)
        self._at = r.BEGINNING.size
        self.records: list[r.Record] = []
        """All records read so far, except those with old contents."""
        self._old: dict[int, _Old] = {}

    def is_current(self) -> bool:
        """Return whether the generation on disk is still the one that was opened; a rollback to its mark recreates it."""
        try:
            with open(f"{self._path}/log", "rb") as f:
                return f.read(r.BEGINNING.size) == self.begun
        except FileNotFoundError:
            return False

    def read_new(self) -> None:
        """Read the records that were appended since the last call."""
        if why := read_seen(self._path)[0]:
            raise MigError("the changes since the checkpoint could not be logged", reasons=[why])
        while self._read_some():
            pass

    def _read_some(self) -> bool:
        written, read = pread_all(self._log, _AT_ONCE, self._at), 0
        for record, end in r.whole(bytes(r.BEGINNING.size) + written):
            read = end - r.BEGINNING.size
            if isinstance(record, r.Old):
                self._keep(record, self._at + read)
            else:
                self.records.append(record)
        self._at += read
        return read > 0

    def _keep(self, old: r.Old, end: int) -> None:
        if not old.size:
            return
        place = (-1, -1) if old.position == r.HOLE else (self._data, old.position)
        if old.position == r.INLINE:
            place = self._log, end - len(old.text)  # the last field of the record
        self._old.setdefault(old.slot, _Old()).add(Piece(old.offset, old.size, *place))

    def old(self, slot: int) -> _Old:
        """Return the old contents saved for the file in ``slot``."""
        return self._old.get(slot, _NOTHING_OLD)

    def left(self, slot: int) -> r.Seen:
        """Return the state of the file in ``slot`` after the guest's last change."""
        with open(f"{self._path}/seen", "rb") as f:
            return r.Seen.at(pread_all(f.fileno(), r.SLOT_SIZE, slot * r.SLOT_SIZE), 0)

    def close(self) -> None:
        os.close(self._log)
        os.close(self._data)


class Snapshot:
    """A view of home's files as of ``mark``.  Methods raise :class:`MigError` once the log no longer covers that mark."""

    def __init__(self, directory: str, mark: int) -> None:
        """``directory`` is that of the undo log, which must retain ``mark``."""
        self._directory, self._mark = os.path.realpath(directory), mark
        self._generations: dict[int, _Generation] = {}
        self.found: dict[Key, r.Found] = {}
        """The attributes at the mark of each file that the guest has touched since."""
        self._versions: dict[Key, list[tuple[_Generation, r.Found]]] = {}
        """For each file, its attributes when each generation first touched it, oldest first."""
        self.made: set[Key] = set()
        """Files that the guest has created since the mark.  Their inode numbers may have belonged to other files then."""
        self.removed: set[Key] = set()
        """Directories that the guest has removed since the mark."""
        self.names: dict[Key, dict[bytes, Key]] = {}
        """For each directory, the file at the mark behind each name that has changed since."""
        self.now: dict[Key, bytes] = {}
        """The current paths of the files and directories whose names the log mentions."""
        self.kept: dict[Key, str] = {}
        """The paths in the log at which deleted files are preserved."""
        self._read_of: dict[int, int] = {}
        self._makes, self._creations = False, 0
        """Whether a creation is logged whose inode is not known yet; and a count of the creations that have finished."""

    @property
    def began(self) -> int:
        """The time of the mark in ns since 1970.  Valid only after :meth:`read`."""
        return r.begun(self._generations[self._mark].begun)

    def read(self) -> None:
        """Read the changes that were logged up to now."""
        for number in numbers_in(self._directory):
            if number >= self._mark and number not in self._generations:
                self._generations[number] = _Generation(self._directory, number)
        generations = [g for _, g in sorted(self._generations.items())]
        if not generations or generations[0].number != self._mark or not all(g.is_current() for g in generations):
            raise MigError(f"home's files as they were at checkpoint {self._mark} are not known any more")
        for g in generations:
            g.read_new()
            new = g.records[self._read_of.get(g.number, 0) :]
            self._read_of[g.number] = len(g.records)
            for record in new:
                self._learn(g, record)

    def read_made(self) -> None:
        """Like :meth:`read`, but wait for a creation in progress, so that :attr:`made` covers everything created before the call."""
        self.read()
        told, until = self._creations, time.monotonic() + _SOON
        while self._makes and self._creations == told:
            if time.monotonic() > until:
                raise MigError("timed out waiting for a file that the job is creating to be logged")
            time.sleep(0.001)
            self.read()

    def _learn(self, g: _Generation, record: r.Record) -> None:
        if isinstance(record, (r.New, r.Failed)):
            self._makes, self._creations = False, self._creations + 1
        elif isinstance(record, r.Make):
            self._makes = True
        if isinstance(record, r.New):
            self.made.add(record.key)
        elif isinstance(record, r.Found) and record.key not in self.made:
            self.found.setdefault(record.key, record)
            self._versions.setdefault(record.key, []).append((g, record))

    def read_names(self) -> None:
        """Like :meth:`read`, and also compute :attr:`names`, :attr:`now` and :attr:`kept`."""
        self.read()
        history = History(os.fsencode(self._directory))
        newest = max(self._generations)
        for number, g in sorted(self._generations.items()):
            # the last change may be under way, or may fail
            history.add(number, list(g.records), lambda _: _NOBODY, _look if number == newest else None)
        self.now = {key: path_of(*name) for name, key in history.names.items() if key != NOTHING and name[0].is_in(history.root)}
        self.kept, self.removed, made = {}, set(), set[Key]()
        for step in history.steps:
            match step.record:
                case r.New(key=key):
                    made.add(key)
                case r.Remove(key=key, kept=kept, is_directory=is_directory) if key not in made:
                    self._gone(step.generation, key, kept, is_directory=is_directory)
                case r.Rename(replaced=key, kept=kept, replaced_directory=is_directory, exchange=False) if key and key not in made:
                    self._gone(step.generation, key, kept, is_directory=is_directory)
        for step in reversed(history.steps):
            history.revert(step)
        self.names = {}
        for (place, name), key in history.names.items():
            if place.key is not None and place.is_in(history.root):
                self.names.setdefault(place.key, {})[name] = key

    def _gone(self, generation: int, key: Key, kept: int, *, is_directory: bool) -> None:
        if is_directory:
            self.removed.add(key)
        elif kept:
            self.kept.setdefault(key, kept_as(self._directory, generation, kept))

    def revert(self, key: Key, buffer: memoryview, offset: int) -> None:
        """Turn ``buffer`` into the file's contents at the mark.  It must have been read at ``offset`` before the last :meth:`read`, and
        padded with zeros.
        """
        end = offset + len(buffer)
        for g, found in reversed(self._versions.get(key, [])):
            if found.size < end:
                buffer[max(0, found.size - offset) :] = bytes(end - max(found.size, offset))
            for piece in g.old(found.slot).within(offset, end):
                a, b = max(offset, piece.offset), min(end, piece.offset + piece.size)
                if a < b:
                    into = buffer[a - offset : b - offset]
                    if piece.fd < 0:
                        into[:] = bytes(b - a)
                    elif len(old := pread_all(piece.fd, b - a, piece.position + a - piece.offset)) == b - a:
                        into[:] = old
                    else:
                        raise MigError("the log of what was changed since the checkpoint is damaged")

    def changed(self, key: Key, was: tuple[int, int, int], until: int, ctime: int) -> ChangedRanges | None:
        """Return the parts of a file that changed between this mark and the mark ``until``, or None if others may have changed it too.

        ``was`` is its size, mtime and ctime at this mark; ``ctime`` is its ctime at the later one.
        """
        versions = [(g, found) for g, found in self._versions.get(key, []) if g.number < until]
        if key in self.made or not versions or (versions[0][1].size, versions[0][1].mtime, versions[0][1].ctime) != was:
            return None
        for (g, found), next_ctime in zip(versions, [*(found.ctime for _, found in versions[1:]), ctime], strict=True):
            left = g.left(found.slot)
            if left.others or left.shared or left.busy or next_ctime > left.done:
                return None
        return ChangedRanges(min(found.size for _, found in versions), [g.old(found.slot) for g, found in versions])

    def close(self) -> None:
        for g in self._generations.values():
            g.close()


class ChangedRanges:
    """The parts of a file that changed between two marks."""

    def __init__(self, end: int, old: list[_Old]) -> None:
        """Everything from the offset ``end`` on counts as changed."""
        self._end, self._old = end, old

    def overlaps(self, start: int, end: int) -> bool:
        """Return whether anything changed in the range from ``start`` to ``end``."""
        return end > self._end or any(p.offset < end and p.offset + p.size > start for old in self._old for p in old.within(start, end))


def _look(place: Directory, name: bytes) -> Key:
    try:
        st = os.lstat(path_of(place, name))
    except OSError:
        return NOTHING
    return st.st_dev, st.st_ino
