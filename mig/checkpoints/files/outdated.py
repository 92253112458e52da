"""Record which temporary files others have changed or deleted since a checkpoint, because the boot that empties /tmp erases that.

The file ``outdated`` beside the checkpoints has their paths for each checkpoint, by its time: a restart changes its number.
"""

from __future__ import annotations

import contextlib
import os
import threading
from collections.abc import Sequence

import msgpack

from mig.checkpoints.disk import CheckpointDir, Damaged
from mig.checkpoints.files import ACCESSES, OUTDATED, accesses, other_jobs, own_files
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
        self._watched: dict[int, tuple[float, list[Entry]]] = {}
        """By checkpoint: its time, and the files that the job itself is not known to have changed since."""

    def scan(self) -> None:
        """Bring the record up to date.  Blocks; raises ``OSError`` and ``Damaged``."""
        with self._lock:
            self._watched = {n: self._watched.get(n) or self._load(n) for n in self._kept.numbers()}
            before, now = _read(self._kept), {}
            for number, (taken, entries) in self._watched.items():
                if (paths := self._differing(entries)) and paths != before.get(taken):
                    own = set(other_jobs.changed(str(self._kept.undo), number))
                    keys = {(e.dev, e.ino) for e in entries if accesses.is_below(e.path, own)}
                    entries[:] = [e for e in entries if (e.dev, e.ino) not in keys]
                    paths = sorted({*paths} & {*self._differing(entries)})  # again, because a rollback may have emptied the log meanwhile
                if paths:
                    now[taken] = paths
            if now != before:
                files.write_atomically(self._kept.directory / OUTDATED, msgpack.packb(list(now.items())))

    def _load(self, number: int) -> tuple[float, list[Entry]]:
        with contextlib.suppress(Damaged):  # it is never used, or was pruned just now
            state = self._kept.state(number)
            if not (state.facts.has_view or self._kept.about().root):
                return state.taken, [e for e in map(Entry.from_map, state.files or ()) if e.ino and is_volatile(e.path)]
        return 0.0, []

    def _differing(self, entries: Sequence[Entry]) -> list[bytes]:
        if not entries:
            return []
        with acting_as(user_of(self._kept)):
            return sorted(e.path for e in entries if (st := own_files.lstat(e.path)) is None or not e.resembles(st))


def after_boot(kept: CheckpointDir, number: int, taken: float, manifest: Sequence[Entry]) -> tuple[set[bytes], set[bytes]]:
    """Return the missing files with outdated copies: those that the job has used and gets back, and those that must not come back.

    A directory that it has used comes back whole, because a script may have removed it in the shutdown.
    """
    paths = {path for path in _read(kept).get(taken, ()) if not os.path.lexists(path)}
    used = {e.path for e in manifest if e.use} | {e.path for e in accesses.since(kept.directory / ACCESSES, number).read}
    needed = set[bytes]()
    for path in used & paths:
        while path in paths:
            needed.add(path)
            path = os.path.dirname(path)
    return needed, {path for path in paths if not accesses.is_below(path, needed)}


def _read(kept: CheckpointDir) -> dict[float, list[bytes]]:
    try:
        return dict(msgpack.unpackb((kept.directory / OUTDATED).read_bytes()))
    except FileNotFoundError:
        return {}
    except (ValueError, TypeError) as e:
        raise Damaged(f"{kept.directory / OUTDATED} is damaged", hint="remove it") from e
