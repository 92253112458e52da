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
from dataclasses import dataclass, field

import msgpack

from mig.checkpoints.disk import CheckpointDir, Damaged
from mig.checkpoints.files import ACCESSES, APPEARED, OUTDATED, accesses, other_jobs, own_files, removed
from mig.checkpoints.files.entry import LISTING, Entry
from mig.checkpoints.home_files import user_of
from mig.homefs.undo import files
from mig.homefs.undo.rollback.rights import acting_as
from mig.homefs.undo.rollback.volatile_dirs import VOLATILE, is_volatile
from mig.kernel import libc, pidfd

SCAN_S = 5.0
"""Seconds between two scans.  A power failure loses about as much on a disk."""


@dataclass
class _Watched:
    """The temporary files of the checkpoint of the time ``taken``."""

    taken: float = 0.0
    entries: list[Entry] = field(default_factory=list)
    listings: list[Entry] = field(default_factory=list)
    renamed: set[bytes] = field(default_factory=set)
    """The names that the job itself is known to have removed or replaced since."""
    written: set[tuple[int, int]] = field(default_factory=set)
    """The files that it is known to have changed since."""


class Scanner:
    """The comparison of a job's checkpoints with /tmp.  Thread-safe."""

    def __init__(self, kept: CheckpointDir) -> None:
        self._kept, self._lock = kept, threading.Lock()
        self._watched: dict[int, _Watched] = {}
        self.vanished: set[bytes] = set()
        """The result of :func:`vanished` at the job's restart.  It stays on record for another boot."""

    def scan(self) -> None:
        """Bring the record up to date; after a boot, only add to it.  Blocks; raises ``OSError`` and ``Damaged``."""
        with self._lock:
            self._watched = {n: self._watched.get(n) or self._load(n) for n in self._kept.numbers()}
            before, now = _read(self._kept, OUTDATED), {}
            has_booted = any(w.entries for w in self._watched.values()) and self._kept.about().boot != pidfd.boot_id()
            for number, w in self._watched.items():
                entries, known = self._since_boot(w) if has_booted else w.entries, set(before.get(w.taken, ()))
                if (paths := self._differing(w, entries)) - known:
                    changes = list(other_jobs.changes(str(self._kept.undo), number))
                    w.renamed.update(path for path, is_name in changes if is_name)
                    own = {path for path, _ in changes}
                    w.written.update((e.dev, e.ino) for e in entries if accesses.is_below(e.path, own))
                    paths &= self._differing(w, entries)  # again, because a rollback may have emptied the log meanwhile
                if paths := paths | known if has_booted else paths:
                    now[w.taken] = sorted(paths)
            self._store(OUTDATED, now)
            if not has_booted:
                self._store(APPEARED, {w.taken: new for w in self._watched.values() if (new := self._beside(w.entries))})

    def _since_boot(self, w: _Watched) -> list[Entry]:
        """Return the entries whose absence the boot does not explain: a recovery has restored them, or it has not emptied their /tmp."""
        restored, tops = other_jobs.restored(self._kept), _not_emptied(self._kept, w.taken, [*w.entries, *w.listings])
        # A boot may spare some files, and an outdated guess would not come back: see deleted_guesses().
        return [e for e in w.entries if e.path in restored or (e.path.startswith(tops) and not e.is_guess)]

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

    def _load(self, number: int) -> _Watched:
        with contextlib.suppress(Damaged):  # it is never used, or was pruned just now
            state = self._kept.state(number)
            if not (state.facts.has_view or self._kept.about().root):
                entries = [e for e in map(Entry.from_map, state.files or ()) if is_volatile(e.path)]
                return _Watched(state.taken, [e for e in entries if e.ino], [e for e in entries if e.use == LISTING])
        return _Watched()

    def _differing(self, w: _Watched, entries: Sequence[Entry]) -> set[bytes]:
        """Return the paths of those ``entries`` that differ in a way that the job's known changes do not explain."""
        if not entries:
            return set()
        with acting_as(user_of(self._kept)):
            found = [(e, own_files.lstat(e.path)) for e in entries if not accesses.is_below(e.path, w.renamed)]
        return {e.path for e, st in found if st is None or not (e.resembles(st) or (e.dev, e.ino) in w.written)}


def _not_emptied(kept: CheckpointDir, taken: float, manifest: Sequence[Entry]) -> tuple[bytes, ...]:
    """Return the temporary directories in which the boot has left a file that the checkpoint of the time ``taken`` knows."""
    restored, user = other_jobs.restored(kept), user_of(kept)
    inodes = {e.path: e.ino for e in manifest if e.ino and is_volatile(e.path)}
    inodes |= {path: inode for e in manifest if e.use == LISTING for path, inode in removed.listed_names(e)}
    with acting_as(user):
        left = [path for path, inode in inodes.items() if path not in restored and _has_survived(path, inode, user.uid, taken)]
    return tuple(top for top in VOLATILE if any(path.startswith(top) for path in left))


def deleted_guesses(kept: CheckpointDir, taken: float, manifest: Sequence[Entry]) -> set[bytes]:
    """Return the files that may be the job's, and that are missing although the boot has not emptied their /tmp."""
    missing = [e.path for e in manifest if e.is_guess and not os.path.lexists(e.path)]
    tops = _not_emptied(kept, taken, manifest) if missing else ()
    return {path for path in missing if path.startswith(tops)}


def _has_survived(path: bytes, inode: int, uid: int, taken: float) -> bool:
    """Return whether ``path`` is the same file of the user ``uid`` as at the time ``taken``.  A boot spares some of the system's."""
    if (st := own_files.lstat(path)) is None or (st.st_ino, st.st_uid) != (inode, uid):
        return False
    with contextlib.suppress(FileNotFoundError, PermissionError):
        return 0 < (libc.birth_time(path) if stat.S_ISDIR(st.st_mode) else st.st_ctime_ns) <= taken * 1e9
    return False


def after_boot(kept: CheckpointDir, number: int, taken: float, manifest: Sequence[Entry]) -> tuple[set[bytes], set[bytes]]:
    """Return the missing files with outdated copies: those that the job has used and gets back, and those that must not come back.

    A directory that it has used comes back whole, because a script may have removed it in the shutdown.
    """
    paths = (other_jobs.restored(kept) & {e.path for e in manifest}).union(changed := _read(kept, OUTDATED).get(taken, ()))
    others = {e.path for e in manifest if e.is_guess}.intersection(changed)  # their own jobs may have restored them
    paths = {path for path in paths if not os.path.lexists(path)}
    used = {e.path for e in manifest if e.use and not e.is_guess}
    used |= {e.path for e in accesses.since(kept.directory / ACCESSES, number).read}
    needed = set[bytes]()
    for path in used & paths:
        while path in paths:
            needed.add(path)
            path = os.path.dirname(path)
    return needed, {path for path in paths | (others - used) if not accesses.is_below(path, needed)}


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
