"""Record which temporary files others have created, changed or deleted since a checkpoint, because the boot that empties /tmp erases that.

The files ``outdated`` and ``appeared`` have their paths for each checkpoint, by its time: a restart changes its number.
"""

from __future__ import annotations

import contextlib
import itertools
import os
import stat
import threading
from collections.abc import Sequence

import msgpack

from mig.checkpoints.disk import CheckpointDir, Damaged
from mig.checkpoints.files import ACCESSES, APPEARED, OUTDATED, accesses, other_jobs, own_files, removed
from mig.checkpoints.files.entry import Entry
from mig.checkpoints.home_files import user_of
from mig.homefs.undo import files
from mig.homefs.undo.rollback.rights import acting_as
from mig.homefs.undo.rollback.volatile_dirs import is_volatile

SCAN_S = 5.0
"""Seconds between two scans.  A power failure loses about as much on a disk."""


class Scanner:
    """The comparison of a running job's checkpoints with /tmp.  Thread-safe."""

    def __init__(self, kept: CheckpointDir) -> None:
        self._kept, self._lock = kept, threading.Lock()
        self._watched: dict[int, tuple[float, list[Entry], list[Entry]]] = {}
        """By checkpoint: its time, its temporary files, and those of them that the job itself is not known to have changed since."""
        self.vanished: set[bytes] = set()
        """The result of :func:`vanished` at the job's restart.  It stays on record for another boot."""

    def scan(self) -> None:
        """Bring the record up to date.  Blocks; raises ``OSError`` and ``Damaged``."""
        with self._lock:
            self._watched = {n: self._watched.get(n) or self._load(n) for n in self._kept.numbers()}
            before, now = _read(self._kept, OUTDATED), {}
            for number, (taken, _, entries) in self._watched.items():
                if (paths := self._differing(entries)) and paths != before.get(taken):
                    own = set(other_jobs.changed(str(self._kept.undo), number))
                    keys = {(e.dev, e.ino) for e in entries if accesses.is_below(e.path, own)}
                    entries[:] = [e for e in entries if (e.dev, e.ino) not in keys]
                    paths = sorted({*paths} & {*self._differing(entries)})  # again, because a rollback may have emptied the log meanwhile
                if paths:
                    now[taken] = paths
            self._store(OUTDATED, now)
            self._store(APPEARED, {taken: new for taken, listed, _ in self._watched.values() if (new := self._beside(listed))})

    def _store(self, name: str, paths: dict[float, list[bytes]]) -> None:
        if paths != _read(self._kept, name):
            files.write_atomically(self._kept.directory / name, msgpack.packb(list(paths.items())))

    def _beside(self, entries: Sequence[Entry]) -> list[bytes]:
        """Return the other paths in the directories of ``entries``.  A directory with a final slash stands for too many."""
        if not entries:
            return []
        covered, found = {e.path for e in entries}, set[bytes]()
        with acting_as(user_of(self._kept)):
            for directory in sorted({e.path if stat.S_ISDIR(e.mode) else os.path.dirname(e.path) for e in entries}):
                room = max(0, removed.MOST_NAMES - len(found))
                paths = [path for path, _ in itertools.islice(removed.uncovered(directory, covered), room + 1)]
                found.update([directory + b"/"] if paths[room:] else paths)
        return sorted(found | self.vanished)

    def _load(self, number: int) -> tuple[float, list[Entry], list[Entry]]:
        with contextlib.suppress(Damaged):  # it is never used, or was pruned just now
            state = self._kept.state(number)
            if not (state.facts.has_view or self._kept.about().root):
                entries = [e for e in map(Entry.from_map, state.files or ()) if e.ino and is_volatile(e.path)]
                return state.taken, entries, list(entries)
        return 0.0, [], []

    def _differing(self, entries: Sequence[Entry]) -> list[bytes]:
        if not entries:
            return []
        with acting_as(user_of(self._kept)):
            return sorted(e.path for e in entries if (st := own_files.lstat(e.path)) is None or not e.resembles(st))


def after_boot(kept: CheckpointDir, number: int, taken: float, manifest: Sequence[Entry]) -> tuple[set[bytes], set[bytes]]:
    """Return the missing files with outdated copies: those that the job has used and gets back, and those that must not come back.

    A directory that it has used comes back whole, because a script may have removed it in the shutdown.
    """
    paths = (other_jobs.restored(kept) & {e.path for e in manifest}).union(_read(kept, OUTDATED).get(taken, ()))
    paths = {path for path in paths if not os.path.lexists(path)}
    used = {e.path for e in manifest if e.use} | {e.path for e in accesses.since(kept.directory / ACCESSES, number).read}
    needed = set[bytes]()
    for path in used & paths:
        while path in paths:
            needed.add(path)
            path = os.path.dirname(path)
    return needed, {path for path in paths if not accesses.is_below(path, needed)}


def vanished(kept: CheckpointDir, number: int, taken: float) -> set[bytes]:
    """Return the paths that others had created beside the job's temporary files, and that are missing now that those are restored."""
    since = accesses.since(kept.directory / ACCESSES, number)
    paths = since.moved | {path for path in _read(kept, APPEARED).get(taken, ()) if not accesses.is_below(path, since.named)}
    return {path for path in paths if path.endswith(b"/") or not os.path.lexists(path)}


def _read(kept: CheckpointDir, name: str) -> dict[float, list[bytes]]:
    try:
        return dict(msgpack.unpackb((kept.directory / name).read_bytes()))
    except FileNotFoundError:
        return {}
    except (ValueError, TypeError) as e:
        raise Damaged(f"{kept.directory / name} is damaged", hint="remove it") from e
